apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  skips:
    - {stream: orders, streamID: 7, epoch: 0, offset: 5, toOffset: 9, key: customer-17, reason: bad}
    - {stream: orders, streamID: 7, epoch: 0, offset: 5, toOffset: 9, key: éééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééé, reason: bad}
    - {stream: orders, streamID: 7, epoch: 0, offset: 5, toOffset: 9, reason: trimmed, resumeAt: {streamID: 7, epoch: 0, offset: 9}}
