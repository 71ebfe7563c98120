apiVersion: pyramid.dev/v1alpha1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  skips:
    - {stream: orders, streamId: 7, epoch: 0, offset: 5, toOffset: 9, key: customer-17, reason: bad}
    - {stream: orders, streamId: 7, epoch: 0, offset: 5, toOffset: 9, key: éééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééé, reason: bad}
    - {stream: orders, streamId: 7, epoch: 0, offset: 5, toOffset: 9, reason: trimmed, resumeAt: {streamId: 7, epoch: 0, offset: 9}}
