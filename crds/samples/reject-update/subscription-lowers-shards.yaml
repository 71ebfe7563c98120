# rejected by a rule: delivery.shards cannot be lowered; run fewer Pods
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  delivery:
    shards: 4
---
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  delivery:
    shards: 2
