- op: add
  path: /pod/spec/terminationGracePeriodSeconds
  value: 0
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/env/PYRAMID_GRACE_SECONDS/value
  value: "0"
