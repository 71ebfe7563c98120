apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  skips:
    - {stream: orders, streamID: 7, epoch: 0, offset: 0, reason: éééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééé}
    - stream: orders
      namespace: branch
      streamID: 9007199254740991
      epoch: 9007199254740991
      offset: 9007199254740991
      reason: trimmed
      resumeAt: {streamID: 1, epoch: 0, offset: 0}
    - {stream: orders, streamID: 7, epoch: 0, offset: 5, toOffset: 6, reason: shortest range}
