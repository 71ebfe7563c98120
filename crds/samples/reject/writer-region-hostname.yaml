# rejected by a rule: objectStore.region must consist of lowercase letters, digits and '-', such as eu-north-1
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: acme-events
    region: evil.example/eu
