- op: add
  path: /pod/metadata/annotations/pyramid.dev~1app-port
  value: "6000"
- op: add
  path: /pod/spec/containers/app/env/LEVEL
  value:
    name: LEVEL
    value: info
- op: add
  path: /pod/spec/containers/app/env/PYRAMID_APP_PORT
  value:
    name: PYRAMID_APP_PORT
    value: "6000"
- op: replace
  path: /pod/spec/containers/app/env/(order)
  value: LEVEL, PYRAMID_APPEND_ENDPOINT, PYRAMID_APP_PORT
- op: add
  path: /pod/spec/containers/web
  value:
    name: web
    image: example.invalid/web:1.0.0
    env:
      PYRAMID_APPEND_ENDPOINT:
        name: PYRAMID_APPEND_ENDPOINT
        value: http://127.0.0.1:7410
      PYRAMID_APP_PORT:
        name: PYRAMID_APP_PORT
        value: "6000"
      (order): PYRAMID_APPEND_ENDPOINT, PYRAMID_APP_PORT
- op: replace
  path: /pod/spec/containers/(order)
  value: app, web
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
