apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: acme-events
---
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    storageClassName: slow
  objectStore:
    bucket: acme-events
