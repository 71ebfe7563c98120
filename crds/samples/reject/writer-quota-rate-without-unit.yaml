# rejected by the schema: spec.quotas.default.bytesPerSecond: Invalid value: "100"
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  quotas:
    default:
      bytesPerSecond: "100"
  objectStore:
    bucket: acme-events
