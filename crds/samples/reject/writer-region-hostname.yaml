# rejected by a rule: objectStorage.region must consist of lowercase letters, digits and '-', such as eu-north-1
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage:
    bucket: acme-events
    region: evil.example/eu
