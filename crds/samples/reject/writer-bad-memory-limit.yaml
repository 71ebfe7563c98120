# rejected by the schema: spec.resources.limits.memory: Invalid value: "lots"
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  resources:
    limits:
      memory: lots
  objectStore:
    bucket: acme-events
