# rejected by a rule: replicas must be 1, 3 or 5
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  replicas: 7
  objectStore:
    bucket: acme-events
