# rejected by a rule: objectStore.bucket is immutable; if the Writer has never been ready, run `kubectl delete pwr NAME --namespace NAMESPACE` and try again
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: acme-events
---
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: acme-others
