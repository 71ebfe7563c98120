# rejected by the schema: spec.delivery.maxConcurrency: Invalid value: 65
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: mailer
spec:
  streams:
    - name: orders
  delivery: {maxConcurrency: 65}
