apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  chunks:
    maxBytes: 64Mi
    maxAgeSeconds: 86400
  objectStore:
    bucket: acme-events
