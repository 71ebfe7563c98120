# A Pod that only produces.
apiVersion: v1
kind: Pod
metadata:
  name: projector
  labels:
    app: projector
  annotations:
    pyramid.dev/append: orders
spec:
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
