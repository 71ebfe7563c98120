# rejected by a rule: objectStorage.account is immutable
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {provider: Azure, account: acme, bucket: events}
---
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {provider: Azure, account: other, bucket: events}
