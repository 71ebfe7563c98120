# rejected by the schema: spec.objectStore.prefix: Invalid value: "a/../b"
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: acme-events
    prefix: a/../b
