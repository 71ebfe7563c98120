apiVersion: pyramid.dev/v1alpha1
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
  subscribers:
    - namespace: reports
      serviceAccount: "*"
  managers: []
  deletionPolicy: Delete
