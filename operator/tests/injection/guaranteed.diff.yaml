- op: add
  path: /pod/metadata/annotations/pyramid.dev~1pusher-cpu-limit
  value: "1"
- op: add
  path: /pod/metadata/annotations/pyramid.dev~1pusher-memory-limit
  value: 128Mi
- op: add
  path: /pod/spec/containers/app/resources
  value:
    requests:
      cpu: "1"
      memory: 1Gi
    limits:
      cpu: "1"
      memory: 1Gi
- op: add
  path: /pod/spec/initContainers/pyramid-pusher/resources/limits/cpu
  value: "1"
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/resources/requests/cpu
  value: "1"
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/resources/requests/memory
  value: 128Mi
