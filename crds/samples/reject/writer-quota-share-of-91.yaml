# rejected by the schema: spec.quotas.default.sharePercent: Invalid value: 91
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  quotas:
    default:
      sharePercent: 91
  objectStore:
    bucket: acme-events
