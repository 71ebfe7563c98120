apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  replicas: 5
  objectStore:
    bucket: acme-events
