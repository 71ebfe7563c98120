# rejected by a rule: objectStorage.bucket must not contain consecutive dots or be an IP address
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage:
    bucket: 192.168.1.10
