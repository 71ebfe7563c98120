# rejected by a rule: ports 7410 and 7411 are reserved for the pusher
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  target:
    port: 7410
