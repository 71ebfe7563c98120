# rejected by a rule: chunks.size must be from 64Ki to 64Mi
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  chunks:
    size: "65535"
  objectStorage:
    bucket: acme-events
