apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  resources:
    requests:
      cpu: 1
    limits:
      cpu: 1000m
  objectStore:
    bucket: acme-events
