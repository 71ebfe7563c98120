- op: add
  path: /warnings/0
  value: >-
    Subscription shop/audit does not allow service account clerk; add it to
    spec.serviceAccounts
- op: replace
  path: /pod/metadata/annotations/pyramid.dev~1subscriptions
  value: audit
- op: add
  path: /pod/spec/serviceAccountName
  value: clerk
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/env/PYRAMID_SUBSCRIPTIONS/value
  value: audit
