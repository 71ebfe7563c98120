- op: add
  path: /pod/spec/workloadRef
  value:
    name: later
- op: add
  path: /pod/spec/initContainers/migrate
  value:
    name: migrate
    laterField:
    - 1
    - a: b
- op: replace
  path: /pod/spec/initContainers/(order)
  value: pyramid-pusher, migrate
