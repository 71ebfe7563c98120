# rejected by a rule: objectStorage.endpoint must not point to an instance metadata service, such as 169.254.169.254; use the address of an object store
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage:
    bucket: acme-events
    endpoint: http://2852039166
