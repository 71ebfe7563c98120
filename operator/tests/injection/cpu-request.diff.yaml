- op: add
  path: /pod/metadata/annotations/pyramid.dev~1pusher-cpu-request
  value: 100m
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/resources/requests/cpu
  value: 100m
