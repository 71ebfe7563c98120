# Closes the pushers' metrics to other namespaces, except "monitoring", and leaves the other TCP and
# UDP ports of their Pods open. Apply it in each namespace with producers or consumers.
#
# Do not apply it where a NetworkPolicy already restricts the ingress of these Pods. Policies add up,
# so the second rule would open ports that you have closed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: pyramid-pusher-metrics
spec:
  podSelector:
    matchLabels:
      pyramid.dev/injected: "true"
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - {port: 7411, protocol: TCP}
    # Your network plugin must support `endPort`.
    - ports:
        - {port: 1, endPort: 7410, protocol: TCP}
        - {port: 7412, endPort: 65535, protocol: TCP}
        - {port: 1, endPort: 65535, protocol: UDP}
