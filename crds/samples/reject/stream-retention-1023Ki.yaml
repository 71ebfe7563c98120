# rejected by a rule: retention.maxBytes must be at least 1Mi
apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  retention:
    maxBytes: 1023Ki
