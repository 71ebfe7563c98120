# A Job's Pod. The pusher stops when the main container exits.
apiVersion: v1
kind: Pod
metadata:
  name: projector
  labels:
    app: projector
  annotations:
    pyramid.dev/append: orders
spec:
  restartPolicy: Never
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
