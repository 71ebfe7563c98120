apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: 1025Mi
  objectStore:
    bucket: acme-events
