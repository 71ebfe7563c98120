# rejected by a rule: objectStore.account is immutable; if the Writer has never been ready, run `kubectl delete pwr NAME --namespace NAMESPACE` and try again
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
