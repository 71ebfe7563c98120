apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    storageClassName: fast
  objectStorage:
    bucket: acme-events
---
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage:
    bucket: acme-events
