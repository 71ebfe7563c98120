# Apply this in each namespace with Writers. The operator creates their ingress rules.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: pyramid-writers-egress
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: pyramid-writer
  policyTypes: [Egress]
  egress:
    # Replication, and the check that clients can reach each replica.
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: pyramid-writer
      ports:
        - {port: 7400, protocol: TCP}
        - {port: 7401, protocol: TCP}
    # DNS may be served by a Pod or on a node address. OpenShift uses 5353.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
        - {port: 5353, protocol: UDP}
        - {port: 5353, protocol: TCP}
    # Replace the range and port with your store's. With workload identity, add its token service.
    - to:
        - ipBlock:
            cidr: 192.0.2.0/24
      ports:
        - {port: 443, protocol: TCP}
