- op: add
  path: /pod/metadata/annotations/traffic.sidecar.istio.io~1excludeInboundPorts
  value: "7411"
- op: remove
  path: /pod/metadata/labels/app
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
- op: replace
  path: /pod/spec/initContainers/(order)
  value: pyramid-pusher, istio-init
- op: add
  path: /pod/spec/containers/istio-proxy
  value:
    name: istio-proxy
    image: example.invalid/proxyv2:1
    env:
      PYRAMID_PUSHER:
        name: PYRAMID_PUSHER
        value: http://127.0.0.1:7410
      (order): PYRAMID_PUSHER
- op: replace
  path: /pod/spec/containers/(order)
  value: app, istio-proxy
