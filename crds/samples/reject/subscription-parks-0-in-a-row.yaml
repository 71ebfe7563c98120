# rejected by the schema: spec.onReject.maxInARow: Invalid value: 0
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  onReject:
    parkTo: {name: parked}
    maxInARow: 0
