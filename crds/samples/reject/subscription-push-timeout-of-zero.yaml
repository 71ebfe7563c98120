# rejected by the schema: spec.delivery.pushTimeoutSeconds: Invalid value: 0
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  delivery:
    pushTimeoutSeconds: 0
