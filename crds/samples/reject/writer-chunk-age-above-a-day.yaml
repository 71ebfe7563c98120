# rejected by the schema: spec.chunks.maxAgeSeconds: Invalid value: 86401
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  chunks:
    maxAgeSeconds: 86401
  objectStore:
    bucket: acme-events
