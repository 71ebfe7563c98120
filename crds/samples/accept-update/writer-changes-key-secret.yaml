apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  encryption:
    keySecretRef:
      name: a
  objectStore:
    bucket: acme-events
---
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  encryption:
    keySecretRef:
      name: b
  objectStore:
    bucket: acme-events
