# rejected by the schema: spec.streams[1]: Duplicate value
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
    - name: orders
      namespace: ""
