- op: replace
  path: /outcome
  value: not requested
- op: remove
  path: /pod/metadata/labels/pyramid.dev~1injected
- op: add
  path: /pod/metadata/annotations/example.org~1team
  value: shop
- op: add
  path: /pod/metadata/annotations/pyramid.dev~1readiness
  value: nonsense
- op: remove
  path: /pod/metadata/annotations/pyramid.dev~1subscriptions
- op: remove
  path: /pod/metadata/annotations/pyramid.dev~1injected-by
- op: remove
  path: >-
    /pod/metadata/annotations/cluster-autoscaler.kubernetes.io~1safe-to-evict-local-volumes
- op: remove
  path: /pod/spec/containers/app/env
- op: remove
  path: /pod/spec/initContainers
- op: remove
  path: /pod/spec/volumes
