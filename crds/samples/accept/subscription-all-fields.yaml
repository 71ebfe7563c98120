apiVersion: pyramid.dev/v1alpha1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
    - name: orders
      namespace: branch
  selector:
    matchExpressions:
      - key: team
        operator: Exists
  startFrom:
    position: Latest
  state: Paused
  delivery:
    mode: Exclusive
    ackTimeoutSeconds: 3600
  target:
    port: 65535
  serviceAccounts:
    - projector
