# rejected by a rule: objectStore.endpoint cannot be added or removed; if the Writer has never been ready, run `kubectl delete pwr NAME --namespace NAMESPACE` and try again
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: acme-events
    endpoint: https://a.example.com
---
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: acme-events
