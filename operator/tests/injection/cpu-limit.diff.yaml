- op: add
  path: /pod/metadata/annotations/pyramid.dev~1pusher-cpu-limit
  value: 500m
- op: add
  path: /pod/spec/initContainers/pyramid-pusher/resources/limits/cpu
  value: 500m
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/resources/requests/cpu
  value: 500m
