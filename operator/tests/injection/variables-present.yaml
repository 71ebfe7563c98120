# The variable is preserved if the Pod defines it.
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
        - {name: PYRAMID_PUSHER, value: "http://localhost:7410"}
