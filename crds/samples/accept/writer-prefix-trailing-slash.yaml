apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: acme-events
    prefix: production/billing/
