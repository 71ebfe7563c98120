# The pusher must not inherit the Pod's root user.
apiVersion: v1
kind: Pod
metadata:
  name: projector
  labels:
    app: projector
  annotations:
    pyramid.dev/subscriptions: orders-projector
spec:
  securityContext:
    runAsUser: 0
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
