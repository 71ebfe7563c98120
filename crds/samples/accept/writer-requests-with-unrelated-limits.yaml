apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  resources:
    requests:
      cpu: 4
    limits:
      memory: 1Gi
  objectStorage:
    bucket: acme-events
