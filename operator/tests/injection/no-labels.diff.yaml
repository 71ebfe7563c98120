- op: remove
  path: /pod/metadata/labels/app
