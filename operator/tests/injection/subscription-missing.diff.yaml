- op: add
  path: /warnings/0
  value: >-
    Subscription shop/not-yet does not exist; the pusher will wait until it is
    created
- op: replace
  path: /pod/metadata/annotations/pyramid.dev~1subscriptions
  value: orders-projector,not-yet
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/env/PYRAMID_SUBSCRIPTIONS/value
  value: orders-projector,not-yet
