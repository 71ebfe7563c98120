# rejected by the schema: spec.recoverFrom.clusterID: Invalid value: "billing"
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  recoverFrom:
    clusterID: billing
  objectStorage:
    bucket: acme-events
