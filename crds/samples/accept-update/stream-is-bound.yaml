apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
---
apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  writerRef:
    name: default
    namespace: pyramid-system
