# Overrides every default, except for the switches that bare.yaml covers, one of tag and digest per
# image, and the resources that are not listed here.
commonLabels: {team: platform}
image: {registry: "registry.example.com:5000/pyramid", pullPolicy: Always}
imagePullSecrets: [{name: registry}, {name: mirror}]
writer:
  image: {digest: "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"}
  podSecurityContext: {fsGroup: null, fsGroupChangePolicy: null, supplementalGroups: [1000]}
  chunkURLLifetimeSeconds: 60
  featureLevelDelaySeconds: 0
pusher:
  image: {tag: 0.1.1}
  imagePullSecrets: [{name: registry}]
  logLevel: debug
  resources: {requests: {cpu: 1}, limits: {cpu: 2, memory: 64Mi}}
operator:
  image: {tag: 0.1.1}
  serviceAccount: {annotations: {note: x}}
  replicas: 3
  logLevel: pyramid_operator=debug,warn
  logFormat: json
  statusIntervalSeconds: 1
  resources: {requests: {cpu: 10m}}
  priorityClassName: system-cluster-critical
  nodeSelector: {pool: infra}
  tolerations: [{key: infra, operator: Exists}]
  affinity: {nodeAffinity: {}}
  topologySpreadConstraints: [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app.kubernetes.io/name: pyramid-operator}}}]
  podLabels: {team: platform}
  podAnnotations: {note: x}
  podSecurityContext: {runAsUser: 1000660000}
  extraEnv: [{name: TZ, value: Europe/Stockholm}]
  hostNetwork: true
  ports: {webhook: 9443, issuer: 9444, ops: 9445}
writerNamespaces: [shop, pyramid-system]
defaultWriter:
  annotations: {pyramid.dev/backed-up-keys: 0123456789abcdef0123456789abcdef}
  spec:
    storage: {size: 50Gi, storageClassName: fast}
    objectStore: {bucket: acme-events, region: eu-north-1, credentialsSecretRef: {name: acme-s3}}
    chunks: {maxBytes: 16Mi, maxAgeSeconds: 600}
    allowedStreams: {from: Same}
    quotas: {default: {sharePercent: 25}, namespaces: [{name: shop, bytesPerSecond: 50Mi}]}
injector: {failurePolicy: Ignore, timeoutSeconds: 10, excludedNamespaces: [legacy], caBundle: cm9vdAo=}
pki: {trustDomain: acme.example, rootLifetimeSeconds: 7200, writerLifetimeSeconds: 600, podLifetimeSeconds: 360, userLifetimeSeconds: 360}
clusterDomain: acme.local
monitoring:
  podMonitor: {enabled: true, labels: {release: prometheus}}
  rules: {enabled: true, labels: {release: prometheus}, runbooks: "https://docs.example.com/runbooks"}
  dashboard: {enabled: true, labels: {grafana_dashboard: "2"}}
networkPolicy: {apiServerPorts: [16443], apiServerCIDRs: ["10.0.0.1/32"], webhookFrom: [{ipBlock: {cidr: 10.0.0.0/24}}], dnsPorts: [5353], metricsFrom: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]}
selfTest: {namespace: shop, image: {tag: 0.1.1}}
