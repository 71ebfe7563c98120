# rejected by the schema: metadata.name: Too long: may not be more than 40
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa
spec:
  objectStore:
    bucket: acme-events
