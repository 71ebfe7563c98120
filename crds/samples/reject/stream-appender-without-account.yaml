# rejected by the schema: spec.appenders[0].serviceAccount: Required value
apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  appenders:
    - namespace: branch
