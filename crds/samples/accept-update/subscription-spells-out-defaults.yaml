apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
---
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  startFrom:
    position: Earliest
  delivery:
    mode: Broadcast
    guarantee: ExactlyOnce
    pushTimeoutSeconds: 60
