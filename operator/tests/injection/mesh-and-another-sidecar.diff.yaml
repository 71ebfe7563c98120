- op: add
  path: /pod/spec/initContainers/linkerd-proxy
  value:
    name: linkerd-proxy
    image: example.invalid/linkerd-proxy:1
    restartPolicy: Always
- op: add
  path: /pod/spec/initContainers/migrate
  value:
    name: migrate
    image: example.invalid/migrate:1
- op: add
  path: /pod/spec/initContainers/database-proxy
  value:
    name: database-proxy
    image: example.invalid/database-proxy:1
    restartPolicy: Always
- op: add
  path: /pod/spec/initContainers/warm-up
  value:
    name: warm-up
    image: example.invalid/warm-up:1
- op: replace
  path: /pod/spec/initContainers/(order)
  value: linkerd-proxy, migrate, database-proxy, pyramid-pusher, warm-up
