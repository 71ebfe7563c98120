- op: replace
  path: /pod/metadata/annotations/pyramid.dev~1subscriptions
  value: orders-projector,audit
- op: add
  path: /pod/spec/serviceAccountName
  value: auditor
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/env/PYRAMID_SUBSCRIPTIONS/value
  value: orders-projector,audit
