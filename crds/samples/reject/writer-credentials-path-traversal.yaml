# rejected by the schema: spec.objectStore.credentialsSecretRef.name: Invalid value: "../configmaps/x"
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: acme-events
    credentialsSecretRef:
      name: ../configmaps/x
