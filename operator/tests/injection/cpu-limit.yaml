# A ResourceQuota on limits.cpu requires a CPU limit.
apiVersion: v1
kind: Pod
metadata:
  name: projector
  labels:
    app: projector
  annotations:
    pyramid.dev/subscriptions: orders-projector
    pyramid.dev/pusher-cpu-limit: 500m
spec:
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
