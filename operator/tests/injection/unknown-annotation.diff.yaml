- op: add
  path: /warnings/0
  value: "annotation pyramid.dev/pusher-image is unknown and ignored; valid names: subscriptions, append, kafka, outbox, outbox-secret, outbox-url, inject, readiness, headers-secret, pusher-cpu-request, pusher-cpu-limit, pusher-memory-request, pusher-memory-limit"
- op: add
  path: /warnings/1
  value: >-
    annotation pyramid.dev/subscription is unknown and ignored; did you mean
    pyramid.dev/subscriptions?
- op: add
  path: /pod/metadata/annotations/pyramid.dev~1subscription
  value: audit
- op: add
  path: /pod/metadata/annotations/pyramid.dev~1pusher-image
  value: example.invalid/other:1
- op: add
  path: /pod/metadata/annotations/example.org~1team
  value: shop
