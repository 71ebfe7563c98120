apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  writerRef:
    name: billing
    namespace: pyramid-system
  appenders:
    - serviceAccount: till
    - namespace: branch
      serviceAccount: till
  readers:
    - namespace: reports
      serviceAccount: "*"
  managers: []
  erasers: [{serviceAccount: privacy}]
  deletionPolicy: Delete
