# Every Pod with the annotation `pyramid.dev/subscriptions: orders-projector` receives all records,
# starting with the first.
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  startFrom:
    position: Earliest
