# rejected by the schema: spec.objectStorage.bucket: Invalid value: "ac"
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage:
    bucket: ac
