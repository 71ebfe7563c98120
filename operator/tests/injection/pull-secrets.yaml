# The chart adds no pull Secrets.
apiVersion: v1
kind: Pod
metadata:
  name: projector
  labels:
    app: projector
  annotations:
    pyramid.dev/subscriptions: orders-projector
spec:
  imagePullSecrets:
    - name: own
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
