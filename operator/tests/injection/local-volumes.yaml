# The annotation already lists other volumes.
apiVersion: v1
kind: Pod
metadata:
  name: projector
  labels:
    app: projector
  annotations:
    pyramid.dev/subscriptions: orders-projector
    cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: cache, pyramid-identity
spec:
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
