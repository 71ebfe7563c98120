# rejected by the schema: spec.skips[0].epoch: Invalid value: 9007199254740992
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  skips:
    - {stream: orders, streamID: 7, epoch: 9007199254740992, offset: 0, reason: bad}
