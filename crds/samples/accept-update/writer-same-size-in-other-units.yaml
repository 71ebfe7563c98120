apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: 1Gi
  objectStorage:
    bucket: acme-events
---
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: 1024Mi
  objectStorage:
    bucket: acme-events
