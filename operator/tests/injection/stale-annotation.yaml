# A copied manifest that has the annotation but not the container.
apiVersion: v1
kind: Pod
metadata:
  name: projector
  labels:
    app: projector
  annotations:
    pyramid.dev/subscriptions: orders-projector
    pyramid.dev/injected-by: 0.0.9/00000000
spec:
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
