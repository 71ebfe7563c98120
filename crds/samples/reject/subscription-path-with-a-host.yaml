# rejected by the schema: spec.target.path: Invalid value
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  target:
    protocol: HTTP
    path: "@example.org/"
