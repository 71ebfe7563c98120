apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa
spec:
  objectStore:
    bucket: acme-events
