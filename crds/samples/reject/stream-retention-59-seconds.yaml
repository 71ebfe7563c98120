# rejected by the schema: spec.retention.maxAgeSeconds: Invalid value: 59
apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  retention:
    maxAgeSeconds: 59
