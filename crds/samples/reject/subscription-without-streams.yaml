# rejected by a rule: at least one of streams and streamSelector must be set
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec: {}
