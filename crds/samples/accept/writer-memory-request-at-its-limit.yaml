apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  resources:
    requests:
      memory: 1Gi
    limits:
      memory: 1024Mi
  objectStore:
    bucket: acme-events
