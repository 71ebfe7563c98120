# rejected by the schema: spec.retention.maxBytes: Invalid value: "much"
apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  retention:
    maxBytes: much
