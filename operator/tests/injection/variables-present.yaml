# Variables that the Pod defines are preserved.
apiVersion: v1
kind: Pod
metadata:
  name: projector
  labels:
    app: projector
  annotations:
    pyramid.dev/subscriptions: orders-projector
    pyramid.dev/app-port: "6000"
spec:
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
      env:
        - {name: PYRAMID_APPEND_ENDPOINT, value: "http://localhost:7410"}
        - name: PYRAMID_APP_PORT
          valueFrom: {configMapKeyRef: {name: ports, key: app}}
