apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage:
    bucket: acme-events
---
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  encryption:
    keySecretRef:
      name: b
  objectStorage:
    bucket: acme-events
