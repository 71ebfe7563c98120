# rejected by a rule: target.path needs target.protocol HTTP
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  target:
    path: /push
