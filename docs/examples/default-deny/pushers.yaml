# Apply this in each namespace with producers or consumers.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: pyramid-pushers
spec:
  podSelector:
    matchLabels:
      pyramid.dev/injected: "true"
  policyTypes: [Ingress, Egress]
  ingress:
    # Metrics. The kubelet's probes need no rule.
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - {port: 7411, protocol: TCP}
  egress:
    # Appends and reads. Add each namespace whose Writers these Pods use.
    - to:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: pyramid-system
          podSelector:
            matchLabels:
              app.kubernetes.io/name: pyramid-writer
      ports:
        - {port: 7400, protocol: TCP}
    # Certificates.
    - to:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: pyramid-system
          podSelector:
            matchLabels:
              app.kubernetes.io/name: pyramid-operator
      ports:
        - {port: 8443, protocol: TCP}
    # DNS may be served by a Pod or on a node address. OpenShift uses 5353.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
    # Older records come straight from the bucket. Replace the range and port with your store's.
    - to:
        - ipBlock:
            cidr: 192.0.2.0/24
      ports:
        - {port: 443, protocol: TCP}
