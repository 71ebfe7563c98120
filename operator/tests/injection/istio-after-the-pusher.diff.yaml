- op: add
  path: /warnings/0
  value: >-
    the pod already has a pusher injected by 0.1.0/9fa46ae6 and keeps it; to use
    the current version, remove annotation pyramid.dev/injected-by and container
    pyramid-pusher
- op: replace
  path: /pod/metadata/annotations/pyramid.dev~1injected-by
  value: 0.1.0/9fa46ae6
- op: add
  path: /pod/metadata/annotations/traffic.sidecar.istio.io~1excludeInboundPorts
  value: "7411"
- op: remove
  path: >-
    /pod/metadata/annotations/cluster-autoscaler.kubernetes.io~1safe-to-evict-local-volumes
- op: remove
  path: /pod/metadata/labels
- op: add
  path: /pod/spec/initContainers/istio-init
  value:
    name: istio-init
    image: example.invalid/proxyv2:1
    args:
    - istio-iptables
    - -p
    - "15001"
    - -z
    - "15006"
    - -b
    - "*"
    - -d
    - 15090,15021,15020,7411
- op: add
  path: /pod/spec/initContainers/istio-proxy
  value:
    name: istio-proxy
    image: example.invalid/proxyv2:1
    restartPolicy: Always
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/imagePullPolicy
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/args
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/env
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/ports
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/startupProbe
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/livenessProbe
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/readinessProbe
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/lifecycle
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/resources
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/securityContext
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/terminationMessagePolicy
- op: remove
  path: /pod/spec/initContainers/pyramid-pusher/volumeMounts
- op: replace
  path: /pod/spec/initContainers/(order)
  value: istio-init, istio-proxy, pyramid-pusher
- op: remove
  path: /pod/spec/containers/app/env
- op: remove
  path: /pod/spec/volumes
