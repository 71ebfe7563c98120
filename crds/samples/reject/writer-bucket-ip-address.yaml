# rejected by a rule: objectStore.bucket must not contain consecutive dots or be an IP address
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore:
    bucket: 192.168.1.10
