# rejected by the schema: spec.target.port: Invalid value: 65536
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  target:
    port: 65536
