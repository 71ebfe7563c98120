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
  replicas: 3
  storage:
    size: 10Gi
    deletionPolicy: Retain
  objectStore:
    bucket: acme-events
