- op: add
  path: /pod/spec/containers/app/readinessProbe
  value:
    httpGet:
      path: /healthz
      port: 8080
- op: add
  path: /pod/spec/initContainers/pyramid-pusher/env/PYRAMID_POD_IP
  value:
    name: PYRAMID_POD_IP
    valueFrom:
      fieldRef:
        fieldPath: status.podIP
- op: add
  path: /pod/spec/initContainers/pyramid-pusher/env/PYRAMID_CONTAINER_PROBES
  value:
    name: PYRAMID_CONTAINER_PROBES
    value: "[{\"port\":8080,\"path\":\"/healthz\"}]"
- op: replace
  path: /pod/spec/initContainers/pyramid-pusher/env/(order)
  value: >-
    PYRAMID_POD_NAME, PYRAMID_POD_NAMESPACE, PYRAMID_POD_UID,
    PYRAMID_SUBSCRIPTIONS, PYRAMID_LOCAL_LISTEN, PYRAMID_OPS_LISTEN, PYRAMID_GRACE_SECONDS,
    PYRAMID_READINESS, PYRAMID_LOG, PYRAMID_POD_IP, PYRAMID_CONTAINER_PROBES
