# rejected by the schema: spec.objectStore.account: Too long
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {provider: Azure, account: aaaaaaaaaaaaaaaaaaaaaaaaa, bucket: events}
