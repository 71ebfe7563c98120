apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: acme-events
    endpoint: "https://[fd00::10]:9000"
