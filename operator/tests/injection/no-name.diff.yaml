- op: add
  path: /pod/metadata/generateName
  value: projector-6f5d9-
- op: add
  path: /pod/metadata/ownerReferences
  value:
    projector-6f5d9:
      apiVersion: apps/v1
      kind: ReplicaSet
      name: projector-6f5d9
      uid: 5a0d7c1e-7d0e-4c39-8d0e-0a1f2b3c4d5e
      controller: true
    (order): projector-6f5d9
- op: remove
  path: /pod/metadata/name
