apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage:
    bucket: acme-events
    endpoint: https://a.example.com
---
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage:
    bucket: acme-events
    endpoint: https://b.example.com
