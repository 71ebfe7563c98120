- op: add
  path: /pod/metadata/annotations/pyramid.dev~1app-port
  value: "6000"
- op: replace
  path: /pod/spec/containers/app/env/PYRAMID_APPEND_ENDPOINT/value
  value: http://localhost:7410
- op: add
  path: /pod/spec/containers/app/env/PYRAMID_APP_PORT
  value:
    name: PYRAMID_APP_PORT
    valueFrom:
      configMapKeyRef:
        name: ports
        key: app
- op: replace
  path: /pod/spec/containers/app/env/(order)
  value: PYRAMID_APPEND_ENDPOINT, PYRAMID_APP_PORT
- op: add
  path: /pod/spec/initContainers/pyramid-pusher/env/PYRAMID_APP_PORT
  value:
    name: PYRAMID_APP_PORT
    value: "6000"
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/env/(order)
  value: >-
    PYRAMID_POD_NAME, PYRAMID_POD_NAMESPACE, PYRAMID_POD_UID,
    PYRAMID_SUBSCRIPTIONS, PYRAMID_APP_PORT, PYRAMID_LOCAL_LISTEN, PYRAMID_OPS_LISTEN, PYRAMID_GRACE_SECONDS,
    PYRAMID_READINESS, PYRAMID_LOG
