# The pusher learns the container's probe, for the health check of an at-least-once endpoint.
apiVersion: v1
kind: Pod
metadata:
  name: projector
  labels:
    app: projector
  annotations:
    pyramid.dev/subscriptions: orders-projector
spec:
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
      readinessProbe:
        httpGet: {path: /healthz, port: 8080}
