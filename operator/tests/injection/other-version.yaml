# A copied Pod that already has a pusher of another version.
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
  initContainers:
    - name: pyramid-pusher
      image: example.invalid/pyramid-pusher:0.0.9
      restartPolicy: Always
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
