# rejected by a rule: objectStorage.bucket is an Azure container, and must not contain dots or consecutive hyphens
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {provider: Azure, account: acme, bucket: events.eu}
