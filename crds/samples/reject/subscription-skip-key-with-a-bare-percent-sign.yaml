# rejected by the schema: spec.skips[0].key: Invalid value: "50%"
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  skips:
    - {stream: orders, streamID: 7, epoch: 0, offset: 5, reason: bad, key: '50%'}
