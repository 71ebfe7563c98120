- apiVersion: v1
  kind: ServiceAccount
  metadata:
    name: billing-writer
    namespace: shop
    labels:
      app.kubernetes.io/name: pyramid-writer
      app.kubernetes.io/instance: billing
      app.kubernetes.io/component: writer
      app.kubernetes.io/part-of: pyramid
      app.kubernetes.io/managed-by: pyramid-operator
      app.kubernetes.io/version: 0.1.0
      pyramid.dev/writer: billing
    ownerReferences:
      - apiVersion: pyramid.dev/v1
        kind: Writer
        name: billing
        uid: w1
        controller: true
  automountServiceAccountToken: false
- apiVersion: v1
  kind: Service
  metadata:
    name: billing-writer
    namespace: shop
    uid: u1
    labels:
      app.kubernetes.io/name: pyramid-writer
      app.kubernetes.io/instance: billing
      app.kubernetes.io/component: writer
      app.kubernetes.io/part-of: pyramid
      app.kubernetes.io/managed-by: pyramid-operator
      app.kubernetes.io/version: 0.1.0
      pyramid.dev/writer: billing
    ownerReferences:
      - apiVersion: pyramid.dev/v1
        kind: Writer
        name: billing
        uid: w1
        controller: true
  spec:
    selector:
      app.kubernetes.io/name: pyramid-writer
      app.kubernetes.io/instance: billing
    ports:
      - {name: client, port: 7400, protocol: TCP}
- apiVersion: v1
  kind: Service
  metadata:
    name: billing-writer-peers
    namespace: shop
    labels:
      app.kubernetes.io/name: pyramid-writer
      app.kubernetes.io/instance: billing
      app.kubernetes.io/component: writer
      app.kubernetes.io/part-of: pyramid
      app.kubernetes.io/managed-by: pyramid-operator
      app.kubernetes.io/version: 0.1.0
      pyramid.dev/writer: billing
    ownerReferences:
      - apiVersion: pyramid.dev/v1
        kind: Writer
        name: billing
        uid: w1
        controller: true
  spec:
    clusterIP: None
    publishNotReadyAddresses: true
    selector:
      app.kubernetes.io/name: pyramid-writer
      app.kubernetes.io/instance: billing
    ports:
      - {name: client, port: 7400, protocol: TCP}
      - {name: raft, port: 7401, protocol: TCP}
      - {name: admin, port: 7402, protocol: TCP}
- apiVersion: policy/v1
  kind: PodDisruptionBudget
  metadata:
    name: billing-writer
    namespace: shop
    labels:
      app.kubernetes.io/name: pyramid-writer
      app.kubernetes.io/instance: billing
      app.kubernetes.io/component: writer
      app.kubernetes.io/part-of: pyramid
      app.kubernetes.io/managed-by: pyramid-operator
      app.kubernetes.io/version: 0.1.0
      pyramid.dev/writer: billing
    ownerReferences:
      - apiVersion: pyramid.dev/v1
        kind: Writer
        name: billing
        uid: w1
        controller: true
  spec:
    minAvailable: 2
    unhealthyPodEvictionPolicy: AlwaysAllow
    selector: {matchLabels: {app.kubernetes.io/name: pyramid-writer, app.kubernetes.io/instance: billing}}
- apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  metadata:
    name: billing-writer
    namespace: shop
    labels:
      app.kubernetes.io/name: pyramid-writer
      app.kubernetes.io/instance: billing
      app.kubernetes.io/component: writer
      app.kubernetes.io/part-of: pyramid
      app.kubernetes.io/managed-by: pyramid-operator
      app.kubernetes.io/version: 0.1.0
      pyramid.dev/writer: billing
    ownerReferences:
      - apiVersion: pyramid.dev/v1
        kind: Writer
        name: billing
        uid: w1
        controller: true
  spec:
    podSelector: {matchLabels: {app.kubernetes.io/name: pyramid-writer, app.kubernetes.io/instance: billing}}
    policyTypes: [Ingress]
    ingress:
      - ports: [{port: 7400, protocol: TCP}]
        from: [{namespaceSelector: {}}]
      - ports: [{port: 7401, protocol: TCP}]
        from:
          - podSelector: {matchLabels: {app.kubernetes.io/name: pyramid-writer, app.kubernetes.io/instance: billing}}
      - ports: [{port: 7402, protocol: TCP}]
      - ports: [{port: 7403, protocol: TCP}]
