# rejected by the schema: spec.objectStore.recoveryWindowSeconds: Invalid value: 0
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: acme-events
    recoveryWindowSeconds: 0
