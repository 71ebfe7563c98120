# rejected by a rule: writerRef cannot be changed once set
apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  writerRef:
    name: default
    namespace: pyramid-system
---
apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  writerRef:
    name: billing
    namespace: pyramid-system
