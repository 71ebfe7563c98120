# rejected by the schema: spec.streamSelector.matchExpressions[0].operator: Unsupported value: "Equals"
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streamSelector:
    matchExpressions:
      - key: team
        operator: Equals
        values: [shop]
