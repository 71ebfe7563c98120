# rejected by a rule: toOffset must be greater than offset
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  skips:
    - {stream: orders, streamID: 7, epoch: 0, offset: 5, toOffset: 5, reason: bad}
