apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  resources:
    requests:
      cpu: 4
    limits:
      memory: 1Gi
  objectStore:
    bucket: acme-events
