# rejected by the schema: spec.objectStorage.account: Too long
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {provider: Azure, account: aaaaaaaaaaaaaaaaaaaaaaaaa, bucket: events}
