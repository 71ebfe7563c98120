apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: 64Ti
  objectStorage:
    bucket: acme-events
