# Needs Flux 2.5 or newer.
apiVersion: kustomize.toolkit.fluxcd.io/v1
kind: Kustomization
metadata:
  name: events
  namespace: flux-system
spec:
  interval: 10m
  timeout: 15m
  path: ./events
  prune: true
  wait: true
  sourceRef:
    kind: GitRepository
    name: flux-system
  # Flux evaluates inProgress, failed and current in this order, and keeps waiting if none is true.
  healthCheckExprs:
    - apiVersion: pyramid.dev/v1
      kind: Writer
      inProgress: &outdated >-
        !status.conditions.exists(c, c.type == 'Ready' &&
          has(c.observedGeneration) && c.observedGeneration == metadata.generation)
      failed: &stalled >-
        status.conditions.exists(c, c.type == 'Stalled' && c.status == 'True')
      current: >-
        status.conditions.exists(c, c.type == 'Ready' && c.status == 'True') &&
        !status.conditions.exists(c, c.type in ['Progressing', 'Degraded', 'Paused'] && c.status == 'True')
    - apiVersion: pyramid.dev/v1
      kind: Stream
      inProgress: *outdated
      failed: *stalled
      current: &ready >-
        status.conditions.exists(c, c.type == 'Ready' && c.status == 'True')
    - apiVersion: pyramid.dev/v1
      kind: Subscription
      inProgress: *outdated
      failed: *stalled
      current: *ready
