# rejected by the schema: spec.storage.deletionPolicy: Unsupported value: "Recycle"
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    deletionPolicy: Recycle
  objectStore:
    bucket: acme-events
