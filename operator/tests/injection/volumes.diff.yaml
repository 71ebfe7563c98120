- op: add
  path: /pod/spec/volumes/data
  value:
    name: data
    persistentVolumeClaim:
      claimName: data-projector-0
- op: replace
  path: /pod/spec/volumes/(order)
  value: data, pyramid-bootstrap, pyramid-token, pyramid-identity, pyramid-no-token
