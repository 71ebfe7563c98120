- op: add
  path: /pod/metadata/annotations/traffic.sidecar.istio.io~1excludeInboundPorts
  value: 15020,7411
- op: remove
  path: /pod/metadata/labels/app
- op: add
  path: /pod/spec/initContainers/istio-validation
  value:
    name: istio-validation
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
    - 15090,15021,15020
    - --run-validation
    - --skip-rule-apply
- op: add
  path: /pod/spec/initContainers/istio-proxy
  value:
    name: istio-proxy
    image: example.invalid/proxyv2:1
    restartPolicy: Always
- op: replace
  path: /pod/spec/initContainers/(order)
  value: istio-validation, istio-proxy, pyramid-pusher
