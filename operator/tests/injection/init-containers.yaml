# The pusher starts first, so init containers can append.
apiVersion: v1
kind: Pod
metadata:
  name: projector
  labels:
    app: projector
  annotations:
    pyramid.dev/subscriptions: orders-projector
spec:
  initContainers:
    - name: migrate
      image: example.invalid/migrate:1
    - name: warm-up
      image: example.invalid/warm-up:1
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
