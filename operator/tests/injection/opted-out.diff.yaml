- op: replace
  path: /outcome
  value: opted out
- op: remove
  path: /pod/metadata/labels/pyramid.dev~1injected
- op: add
  path: /pod/metadata/annotations/pyramid.dev~1inject
  value: "false"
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
