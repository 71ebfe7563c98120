# rejected by a rule: objectStore.account is required for the provider Azure, and not allowed for others
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {provider: Azure, bucket: events}
