apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
    - name: orders
      namespace: branch
  streamSelector:
    matchExpressions:
      - key: team
        operator: Exists
  startFrom:
    position: Latest
  state: Paused
  delivery:
    archivedOnly: true
    mode: Exclusive
    pushTimeoutSeconds: 3600
    maxPushRecords: 1000000
    maxPushBytes: 3145728
  target:
    port: 65535
    protocol: HTTP
    path: /pyramid/push
  serviceAccounts:
    - projector
