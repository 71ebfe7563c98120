apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {provider: Azure, account: aaaaaaaaaaaaaaaaaaaaaaaa, bucket: events}
