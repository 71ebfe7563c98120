apiVersion: pyramid.dev/v1alpha1
kind: Stream
metadata:
  name: orders
spec:
  retention:
    maxAgeSeconds: 60
