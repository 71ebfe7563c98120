# rejected by the schema: spec.streams[0].name: Invalid value: "a/b"
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: projector
spec:
  streams:
    - name: a/b
