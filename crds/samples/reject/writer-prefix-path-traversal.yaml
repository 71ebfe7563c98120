# rejected by the schema: spec.objectStorage.prefix: Invalid value: "a/../b"
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage:
    bucket: acme-events
    prefix: a/../b
