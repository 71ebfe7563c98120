- op: replace
  path: /pod/metadata/annotations/pyramid.dev~1subscriptions
  value: audit
- op: add
  path: /pod/spec/serviceAccount
  value: auditor
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/env/PYRAMID_SUBSCRIPTIONS/value
  value: audit
