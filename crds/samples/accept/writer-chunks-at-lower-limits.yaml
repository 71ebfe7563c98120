apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  chunks:
    size: 64Ki
    maxAgeSeconds: 1
  objectStorage:
    bucket: acme-events
