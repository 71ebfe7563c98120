apiVersion: v1
kind: Pod
metadata:
  name: projector
  annotations:
    pyramid.dev/subscriptions: orders-projector
    traffic.sidecar.istio.io/excludeInboundPorts: "15020"
spec:
  initContainers:
    - name: istio-validation
      image: example.invalid/proxyv2:1
      args: [istio-iptables, -p, "15001", -z, "15006", -b, "*", -d, "15090,15021,15020", --run-validation, --skip-rule-apply]
    - name: istio-proxy
      image: example.invalid/proxyv2:1
      restartPolicy: Always
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
