# rejected by a rule: key cannot be combined with resumeAt
apiVersion: pyramid.dev/v1alpha1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  skips:
    - {stream: orders, streamId: 7, epoch: 0, offset: 5, key: a, reason: bad, resumeAt: {streamId: 7, epoch: 0, offset: 9}}
