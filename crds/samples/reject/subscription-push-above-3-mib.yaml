# rejected by the schema: spec.delivery.maxPushBytes: Invalid value: 3145729
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  delivery:
    maxPushBytes: 3145729
