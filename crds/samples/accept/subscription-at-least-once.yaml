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
    batch: true
    maxConcurrency: 64
  onReject:
    parkTo: {name: parked}
    afterSeconds: 604800
  target:
    protocol: HTTP
    path: /?query=INSERT+INTO+orders%20FORMAT+JSONEachRow
    healthPath: /healthz
