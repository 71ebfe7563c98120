- op: add
  path: /pod/metadata/annotations/pyramid.dev~1append
  value: orders
- op: add
  path: /pod/spec/initContainers/pyramid-pusher/env/PYRAMID_APPEND_STREAMS
  value:
    name: PYRAMID_APPEND_STREAMS
    value: orders
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/env/(order)
  value: >-
    PYRAMID_POD_NAME, PYRAMID_POD_NAMESPACE, PYRAMID_POD_UID,
    PYRAMID_SUBSCRIPTIONS, PYRAMID_APPEND_STREAMS, PYRAMID_LOCAL_LISTEN, PYRAMID_OPS_LISTEN,
    PYRAMID_GRACE_SECONDS, PYRAMID_READINESS, PYRAMID_LOG
