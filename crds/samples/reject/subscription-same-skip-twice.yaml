# rejected by the schema: spec.skips[1]: Duplicate value
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  skips:
    - {stream: orders, streamID: 7, epoch: 0, offset: 0, reason: bad}
    - {stream: orders, streamID: 7, epoch: 0, offset: 0, reason: again}
