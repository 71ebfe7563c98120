apiVersion: v1
kind: Pod
metadata:
  name: projector
  labels:
    app: projector
  annotations:
    pyramid.dev/subscriptions: audit
spec:
  serviceAccount: auditor
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
