# rejected by the schema: spec.chunks.maxAgeSeconds: Invalid value: 0
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  chunks:
    maxAgeSeconds: 0
  objectStore:
    bucket: acme-events
