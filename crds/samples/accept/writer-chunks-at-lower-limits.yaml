apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  chunks:
    maxBytes: 64Ki
    maxAgeSeconds: 1
  objectStore:
    bucket: acme-events
