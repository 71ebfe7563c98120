# rejected by the schema: spec.skips[1]: Duplicate value
apiVersion: pyramid.dev/v1alpha1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  skips:
    - {stream: orders, streamId: 7, epoch: 0, offset: 0, reason: bad}
    - {stream: orders, streamId: 7, epoch: 0, offset: 0, reason: again}
