# rejected by a rule: chunks.maxBytes must be from 64Ki to 64Mi
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  chunks:
    maxBytes: "65535"
  objectStore:
    bucket: acme-events
