# rejected by the schema: spec.storage.storageClassName: Invalid value: "fast?watch=true"
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    storageClassName: fast?watch=true
  objectStore:
    bucket: acme-events
