# rejected by a rule: onReject.afterSeconds needs delivery.guarantee AtLeastOnce; other handlers reject records themselves
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: mailer
spec:
  streams:
    - name: orders
  onReject:
    parkTo: {name: parked}
    afterSeconds: 60
