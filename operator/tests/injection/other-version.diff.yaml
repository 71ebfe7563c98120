- op: replace
  path: /outcome
  value: present
- op: add
  path: /warnings/0
  value: >-
    the pod already has a pusher injected by 0.0.9/00000000 and keeps it; to use
    the current version, remove annotation pyramid.dev/injected-by and container
    pyramid-pusher
- op: remove
  path: /pod/metadata/labels/pyramid.dev~1injected
- op: replace
  path: /pod/metadata/annotations/pyramid.dev~1injected-by
  value: 0.0.9/00000000
- op: remove
  path: >-
    /pod/metadata/annotations/cluster-autoscaler.kubernetes.io~1safe-to-evict-local-volumes
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/image
  value: example.invalid/pyramid-pusher:0.0.9
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/imagePullPolicy
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/args
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/env
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/ports
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/startupProbe
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/livenessProbe
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/readinessProbe
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/lifecycle
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/resources
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/securityContext
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/terminationMessagePolicy
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/volumeMounts
- op: remove
  path: /pod/spec/containers/app/env
- op: remove
  path: /pod/spec/volumes
