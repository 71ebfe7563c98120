# rejected by a rule: storage.size must be a quantity of at least 1Gi
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: big
  objectStore:
    bucket: acme-events
