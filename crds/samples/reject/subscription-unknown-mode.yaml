# rejected by the schema: spec.delivery.mode: Unsupported value: "Shared"
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  delivery:
    mode: Shared
