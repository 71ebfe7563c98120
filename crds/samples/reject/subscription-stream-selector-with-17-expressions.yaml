# rejected by the schema: spec.streamSelector.matchExpressions: Too many
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streamSelector:
    matchExpressions:
      - {key: team-0, operator: Exists}
      - {key: team-1, operator: Exists}
      - {key: team-2, operator: Exists}
      - {key: team-3, operator: Exists}
      - {key: team-4, operator: Exists}
      - {key: team-5, operator: Exists}
      - {key: team-6, operator: Exists}
      - {key: team-7, operator: Exists}
      - {key: team-8, operator: Exists}
      - {key: team-9, operator: Exists}
      - {key: team-10, operator: Exists}
      - {key: team-11, operator: Exists}
      - {key: team-12, operator: Exists}
      - {key: team-13, operator: Exists}
      - {key: team-14, operator: Exists}
      - {key: team-15, operator: Exists}
      - {key: team-16, operator: Exists}
