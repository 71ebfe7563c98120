- op: add
  path: /pod/metadata/annotations/pyramid.dev~1pusher-memory-limit
  value: 256Mi
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/resources/limits/memory
  value: 256Mi
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/resources/requests/memory
  value: 256Mi
