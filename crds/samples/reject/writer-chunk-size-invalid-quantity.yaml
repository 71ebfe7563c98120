# rejected by the schema: spec.chunks.size: Invalid value: "8MiB"
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  chunks:
    size: 8MiB
  objectStorage:
    bucket: acme-events
