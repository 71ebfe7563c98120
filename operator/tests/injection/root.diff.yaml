- op: add
  path: /pod/spec/securityContext
  value:
    runAsUser: 0
- op: add
  path: /pod/spec/initContainers/pyramid-pusher/securityContext/runAsUser
  value: 65532
