- op: replace
  path: /outcome
  value: not requested
- op: remove
  path: /pod/metadata/labels/pyramid.dev~1injected
- op: remove
  path: /pod/metadata/annotations
- op: remove
  path: /pod/spec/containers/app/env
- op: remove
  path: /pod/spec/initContainers
- op: remove
  path: /pod/spec/volumes
