# rejected by a rule: retention must set maxAgeSeconds or maxBytes; omit it to keep records forever
apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  retention: {}
