# rejected by a rule: objectStore.endpoint must not point to an instance metadata service, such as 169.254.169.254; use the address of an object store
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: acme-events
    endpoint: http://metadata.google.internal
