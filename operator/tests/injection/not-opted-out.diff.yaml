- op: add
  path: /pod/metadata/annotations/pyramid.dev~1inject
  value: "true"
