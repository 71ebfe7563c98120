- op: add
  path: /pod/metadata/annotations/traffic.sidecar.istio.io~1excludeInboundPorts
  value: "7411"
- op: add
  path: /pod/spec/initContainers/istio-init
  value:
    name: istio-init
    image: example.invalid/istio-init:1
- op: replace
  path: /pod/spec/initContainers/(order)
  value: pyramid-pusher, istio-init
- op: add
  path: /pod/spec/containers/istio-proxy
  value:
    name: istio-proxy
    image: example.invalid/istio-proxy:1
    ports:
      http-envoy-prom:
        name: http-envoy-prom
        containerPort: 15090
        protocol: TCP
      (order): http-envoy-prom
    env:
      PYRAMID_PUSHER:
        name: PYRAMID_PUSHER
        value: http://127.0.0.1:7410
      (order): PYRAMID_PUSHER
- op: replace
  path: /pod/spec/containers/(order)
  value: app, istio-proxy
