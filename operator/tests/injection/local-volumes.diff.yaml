- op: replace
  path: >-
    /pod/metadata/annotations/cluster-autoscaler.kubernetes.io~1safe-to-evict-local-volumes
  value: cache,pyramid-identity,pyramid-no-token
