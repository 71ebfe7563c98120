# rejected by a rule: storage.size must be at most 64Ti
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: 10Gi
  objectStore:
    bucket: acme-events
---
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: 99999999Ei
  objectStore:
    bucket: acme-events
