- op: add
  path: /pod/spec/os
  value:
    name: linux
- op: add
  path: /pod/spec/nodeSelector
  value:
    kubernetes.io/os: linux
- op: add
  path: /pod/spec/hostNetwork
  value: false
