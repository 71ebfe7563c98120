# rejected by a rule: objectStorage.account is required for the provider Azure, and not allowed for others
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {account: acme, bucket: events}
