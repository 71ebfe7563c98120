# rejected by the schema: spec.storage.whenDeleted: Unsupported value: "Recycle"
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    whenDeleted: Recycle
  objectStorage:
    bucket: acme-events
