- op: replace
  path: /outcome
  value: not requested
- op: remove
  path: /pod/spec/containers/app/image
- op: remove
  path: /pod/spec/containers/app/env
- op: remove
  path: /pod/spec/initContainers
- op: remove
  path: /pod/spec/volumes
- op: remove
  path: /pod/metadata
