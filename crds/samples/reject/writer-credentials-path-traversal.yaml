# rejected by the schema: spec.objectStorage.credentialsSecretRef.name: Invalid value: "../configmaps/x"
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage:
    bucket: acme-events
    credentialsSecretRef:
      name: ../configmaps/x
