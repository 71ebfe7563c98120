apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: 64Ti
  objectStore:
    bucket: acme-events
