# rejected by the schema: spec.delivery.pushTimeoutSeconds: Invalid value: 3601
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  delivery:
    pushTimeoutSeconds: 3601
