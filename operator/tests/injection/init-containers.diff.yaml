- op: add
  path: /pod/spec/initContainers/migrate
  value:
    name: migrate
    image: example.invalid/migrate:1
- op: add
  path: /pod/spec/initContainers/warm-up
  value:
    name: warm-up
    image: example.invalid/warm-up:1
- op: replace
  path: /pod/spec/initContainers/(order)
  value: pyramid-pusher, migrate, warm-up
