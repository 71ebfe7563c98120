apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  writerRef:
    name: default
    namespace: pyramid-system
  retention:
    maxAgeSeconds: 604800
---
apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  writerRef:
    name: default
    namespace: pyramid-system
  retention:
    maxAgeSeconds: 3600
