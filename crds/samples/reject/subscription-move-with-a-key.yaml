# rejected by a rule: key cannot be combined with resumeAt
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  skips:
    - {stream: orders, streamID: 7, epoch: 0, offset: 5, key: a, reason: bad, resumeAt: {streamID: 7, epoch: 0, offset: 9}}
