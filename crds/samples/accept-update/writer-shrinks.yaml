apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: 10Gi
  objectStore:
    bucket: acme-events
---
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: 9Gi
  objectStore:
    bucket: acme-events
