apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: 1025Mi
  objectStorage:
    bucket: acme-events
