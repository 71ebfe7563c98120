apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  chunks:
    size: 64Mi
    maxAgeSeconds: 86400
  objectStorage:
    bucket: acme-events
