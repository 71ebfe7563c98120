# rejected by the schema: spec.chunks.maxBytes: Invalid value: "8MiB"
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  chunks:
    maxBytes: 8MiB
  objectStore:
    bucket: acme-events
