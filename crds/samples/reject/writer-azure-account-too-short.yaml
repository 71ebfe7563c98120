# rejected by the schema: spec.objectStorage.account: Invalid value: "ab"
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {provider: Azure, account: ab, bucket: events}
