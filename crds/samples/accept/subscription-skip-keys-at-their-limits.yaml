apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  skips:
    - {stream: orders, streamID: 7, epoch: 0, offset: 0, reason: bad, key: &longest éééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééééé}
    - {stream: orders, streamID: 7, epoch: 0, offset: 1, reason: bad, key: *longest }
    - {stream: orders, streamID: 7, epoch: 0, offset: 2, reason: bad, key: *longest }
    - {stream: orders, streamID: 7, epoch: 0, offset: 3, reason: bad, key: *longest }
    - {stream: orders, streamID: 7, epoch: 0, offset: 4, reason: bad, key: *longest }
    - {stream: orders, streamID: 7, epoch: 0, offset: 5, reason: bad, key: *longest }
    - {stream: orders, streamID: 7, epoch: 0, offset: 6, reason: bad, key: *longest }
    - {stream: orders, streamID: 7, epoch: 0, offset: 7, reason: bad, key: *longest }
    - {stream: orders, streamID: 7, epoch: 0, offset: 8, reason: bad, key: *longest }
    - {stream: orders, streamID: 7, epoch: 0, offset: 9, reason: bad, key: *longest }
    - {stream: orders, streamID: 7, epoch: 0, offset: 10, reason: bad, key: *longest }
    - {stream: orders, streamID: 7, epoch: 0, offset: 11, reason: bad, key: *longest }
    - {stream: orders, streamID: 7, epoch: 0, offset: 12, reason: bad, key: *longest }
    - {stream: orders, streamID: 7, epoch: 0, offset: 13, reason: bad, key: *longest }
    - {stream: orders, streamID: 7, epoch: 0, offset: 14, reason: bad, key: *longest }
    - {stream: orders, streamID: 7, epoch: 0, offset: 15, reason: bad, key: *longest }
