# rejected by a rule: delivery.guarantee AtLeastOnce needs delivery.mode Exclusive and target.protocol HTTP
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: mailer
spec:
  streams:
    - name: orders
  delivery:
    guarantee: AtLeastOnce
  target:
    protocol: HTTP
