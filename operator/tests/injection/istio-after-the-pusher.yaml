apiVersion: v1
kind: Pod
metadata:
  name: projector
  annotations:
    pyramid.dev/subscriptions: orders-projector
    pyramid.dev/injected-by: 0.1.0/9fa46ae6
spec:
  initContainers:
    - name: istio-init
      image: example.invalid/proxyv2:1
      args: [istio-iptables, -p, "15001", -z, "15006", -b, "*", -d, "15090,15021,15020"]
    - name: istio-proxy
      image: example.invalid/proxyv2:1
      restartPolicy: Always
    - name: pyramid-pusher
      image: example.invalid/pyramid-pusher:0.1.0
      restartPolicy: Always
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
