# rejected by a rule: target.healthPath needs delivery.guarantee AtLeastOnce; other handlers are probed with a push
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders
  target:
    protocol: HTTP
    healthPath: /healthz
