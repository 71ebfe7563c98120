# rejected by a rule: delivery.shards must be 1, 2, 4, 8, 16, 32 or 64
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  delivery:
    shards: 128
