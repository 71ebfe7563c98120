# rejected by the schema: spec.objectStore.account: Invalid value: "ab"
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {provider: Azure, account: ab, bucket: events}
