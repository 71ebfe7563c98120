apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  onReject:
    parkTo: {name: orders, namespace: branch}
    maxInARow: 1
