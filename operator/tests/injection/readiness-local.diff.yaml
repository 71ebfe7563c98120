- op: add
  path: /pod/metadata/annotations/pyramid.dev~1readiness
  value: Local
