- op: add
  path: /pod/metadata/annotations/pyramid.dev~1readiness
  value: Local
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/env/PYRAMID_READINESS/value
  value: Local
