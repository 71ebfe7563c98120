- op: add
  path: /pod/spec/containers/app/env/LEVEL
  value:
    name: LEVEL
    value: info
- op: replace
  path: /pod/spec/containers/app/env/(order)
  value: LEVEL, PYRAMID_PUSHER
- op: add
  path: /pod/spec/containers/web
  value:
    name: web
    image: example.invalid/web:1.0.0
    env:
      PYRAMID_PUSHER:
        name: PYRAMID_PUSHER
        value: http://127.0.0.1:7410
      (order): PYRAMID_PUSHER
- op: replace
  path: /pod/spec/containers/(order)
  value: app, web
