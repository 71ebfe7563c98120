# rejected by the schema: spec.objectStorage.recoveryWindowSeconds: Invalid value: 2592001
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage:
    bucket: acme-events
    recoveryWindowSeconds: 2592001
