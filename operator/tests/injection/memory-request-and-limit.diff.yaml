- op: add
  path: /pod/metadata/annotations/pyramid.dev~1pusher-memory-request
  value: 64Mi
- op: add
  path: /pod/metadata/annotations/pyramid.dev~1pusher-memory-limit
  value: 1Gi
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/resources/limits/memory
  value: 1Gi
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/resources/requests/memory
  value: 64Mi
