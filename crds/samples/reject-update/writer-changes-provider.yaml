# rejected by a rule: objectStorage.provider is immutable
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {bucket: acme-events}
---
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {provider: GCS, bucket: acme-events}
