- op: add
  path: /pod/spec/imagePullSecrets
  value:
    own:
      name: own
    (order): own
