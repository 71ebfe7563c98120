# rejected by a rule: image must be a reference such as registry.example.com/pyramid-writer:0.1.0
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  image: pyramid-writer --debug
  objectStore:
    bucket: acme-events
