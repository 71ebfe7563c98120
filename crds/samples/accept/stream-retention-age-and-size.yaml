apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  retention:
    maxAgeSeconds: 604800
    maxBytes: 10Gi
