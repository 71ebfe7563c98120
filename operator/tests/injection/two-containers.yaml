apiVersion: v1
kind: Pod
metadata:
  name: projector
  labels:
    app: projector
  annotations:
    pyramid.dev/subscriptions: orders-projector
spec:
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
      env:
        - {name: LEVEL, value: info}
    - name: web
      image: example.invalid/web:1.0.0
