apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: mailer
spec:
  streams:
    - name: orders
  delivery:
    mode: Exclusive
    guarantee: AtLeastOnce
  target:
    protocol: HTTP
    healthPath: /healthz
