- op: add
  path: /pod/spec/initContainers/migrate
  value:
    name: migrate
    image: example.invalid/migrate:1
- op: add
  path: /pod/spec/initContainers/linkerd-proxy
  value:
    name: linkerd-proxy
    image: example.invalid/linkerd-proxy:1
    restartPolicy: Always
- op: replace
  path: /pod/spec/initContainers/(order)
  value: migrate, linkerd-proxy, pyramid-pusher
