apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: 1Gi
  objectStore:
    bucket: acme-events
---
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: 1024Mi
  objectStore:
    bucket: acme-events
