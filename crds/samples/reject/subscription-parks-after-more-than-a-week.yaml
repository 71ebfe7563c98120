# rejected by the schema: spec.onReject.afterSeconds: Invalid value: 604801
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: mailer
spec:
  streams:
    - name: orders
  delivery: {mode: Exclusive, guarantee: AtLeastOnce}
  target: {protocol: HTTP}
  onReject:
    parkTo: {name: parked}
    afterSeconds: 604801
