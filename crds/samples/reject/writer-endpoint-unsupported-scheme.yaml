# rejected by a rule: objectStorage.endpoint must be an http or https URL
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage:
    bucket: acme-events
    endpoint: ftp://s3.example.com
