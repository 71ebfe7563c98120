- op: add
  path: /pod/metadata/annotations/traffic.sidecar.istio.io~1excludeInboundPorts
  value: "7411"
- op: add
  path: /pod/spec/initContainers/istio-proxy
  value:
    name: istio-proxy
    image: example.invalid/istio-proxy:1
    restartPolicy: Always
- op: add
  path: /pod/spec/initContainers/migrate
  value:
    name: migrate
    image: example.invalid/migrate:1
- op: replace
  path: /pod/spec/initContainers/(order)
  value: istio-proxy, pyramid-pusher, migrate
