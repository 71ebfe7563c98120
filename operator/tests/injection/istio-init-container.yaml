apiVersion: v1
kind: Pod
metadata:
  name: projector
  annotations:
    pyramid.dev/subscriptions: orders-projector
spec:
  initContainers:
    - name: istio-init
      image: example.invalid/proxyv2:1
      args: [istio-iptables, -p, "15001", -z, "15006", -b, "*", -d, "15090,15021,15020"]
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
    - name: istio-proxy
      image: example.invalid/proxyv2:1
