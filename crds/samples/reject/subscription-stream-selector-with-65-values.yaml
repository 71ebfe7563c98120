# rejected by the schema: spec.streamSelector.matchExpressions[0].values: Too many
apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streamSelector:
    matchExpressions:
      - key: team
        operator: In
        values:
          - team-0
          - team-1
          - team-2
          - team-3
          - team-4
          - team-5
          - team-6
          - team-7
          - team-8
          - team-9
          - team-10
          - team-11
          - team-12
          - team-13
          - team-14
          - team-15
          - team-16
          - team-17
          - team-18
          - team-19
          - team-20
          - team-21
          - team-22
          - team-23
          - team-24
          - team-25
          - team-26
          - team-27
          - team-28
          - team-29
          - team-30
          - team-31
          - team-32
          - team-33
          - team-34
          - team-35
          - team-36
          - team-37
          - team-38
          - team-39
          - team-40
          - team-41
          - team-42
          - team-43
          - team-44
          - team-45
          - team-46
          - team-47
          - team-48
          - team-49
          - team-50
          - team-51
          - team-52
          - team-53
          - team-54
          - team-55
          - team-56
          - team-57
          - team-58
          - team-59
          - team-60
          - team-61
          - team-62
          - team-63
          - team-64
