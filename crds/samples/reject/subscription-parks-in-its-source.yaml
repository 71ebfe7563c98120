# rejected by a rule: onReject.parkTo must not be one of streams; park in a separate Stream
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  onReject:
    parkTo: {name: orders}
