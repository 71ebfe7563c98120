# rejected by a rule: objectStore.endpoint must be an http or https URL
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: acme-events
    endpoint: s3.example.com
