apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  onReject:
    parkTo: {name: orders-parked}
    maxInARow: 1000
