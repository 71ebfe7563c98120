# rejected by the schema: spec.appenders[0].serviceAccount: Invalid value: "a/../b"
apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  appenders:
    - serviceAccount: a/../b
