# rejected by the schema: spec.allowedStreams.from: Unsupported value: "Selector"
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  allowedStreams:
    from: Selector
  objectStore:
    bucket: acme-events
