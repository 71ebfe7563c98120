apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: 10Gi
  objectStorage:
    bucket: acme-events
---
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: 9Gi
  objectStorage:
    bucket: acme-events
