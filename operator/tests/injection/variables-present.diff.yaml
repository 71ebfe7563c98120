- op: replace
  path: /pod/spec/containers/app/env/PYRAMID_PUSHER/value
  value: http://localhost:7410
