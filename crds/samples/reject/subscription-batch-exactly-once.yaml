# rejected by a rule: delivery.batch needs delivery.guarantee AtLeastOnce; other handlers always get batches
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: mailer
spec:
  streams:
    - name: orders
  delivery: {batch: true}
