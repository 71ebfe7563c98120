# rejected by the schema: spec.objectStore: Required value
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  replicas: 1
