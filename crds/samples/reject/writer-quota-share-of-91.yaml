# rejected by the schema: spec.quotas.default.sharePercent: Invalid value: 91
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  quotas:
    default:
      sharePercent: 91
  objectStorage:
    bucket: acme-events
