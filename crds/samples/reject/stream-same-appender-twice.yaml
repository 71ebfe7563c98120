# rejected by the schema: spec.appenders[1]: Duplicate value
apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  appenders:
    - serviceAccount: till
    - namespace: ""
      serviceAccount: till
