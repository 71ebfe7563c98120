# rejected by the schema: spec.objectStore.bucket: Invalid value: "ac"
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: ac
