# rejected by the schema: spec.streams: Invalid value: 0: spec.streams in body should have at least 1 items
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams: []
