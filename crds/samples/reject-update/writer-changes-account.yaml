# rejected by a rule: objectStore.account is immutable
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {provider: Azure, account: acme, bucket: events}
---
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {provider: Azure, account: other, bucket: events}
