# rejected by a rule: objectStore.endpoint must contain only a scheme, host and port, such as https://s3.example.com:9000; put credentials in a Secret
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: acme-events
    endpoint: https://s3.example.com/bucket
