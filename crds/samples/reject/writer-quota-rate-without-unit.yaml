# rejected by the schema: spec.quotas.default.bytesPerSecond: Invalid value: "100"
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  quotas:
    default:
      bytesPerSecond: "100"
  objectStorage:
    bucket: acme-events
