# Values of the pyramid chart. Install one release per cluster, because the CRDs and the webhook
# have fixed names. The minimum configuration is a bucket:
#
#   defaultWriter:
#     spec:
#       objectStorage:
#         bucket: my-events

# Labels added to all objects of the chart.
commonLabels: {}

image:
  # The registry and path that hold pyramid-operator, pyramid-writer, pyramid-pusher and pyramid,
  # such as "registry.example.com/pyramid". A chart that `make release` pushed defaults to its own
  # registry.
  # "localhost" only works on nodes that have the images preloaded.
  registry: localhost
  # The remaining fields apply to the operator image. The tag defaults to the chart's appVersion.
  tag: ""
  # An image digest such as "sha256:...". Takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent

# Pull Secrets for the operator and Writer images, for example [{name: registry}].
imagePullSecrets: []

writer:
  # The image for Writers that do not specify one.
  image:
    tag: ""
    digest: ""
    pullPolicy: IfNotPresent
  # The security context of Writer Pods. "runAsNonRoot" and "seccompProfile" are always set. On
  # OpenShift, which assigns the group itself, set fsGroup to null. Changing this restarts Writers.
  # Settings that violate the restricted Pod Security Standard are rejected.
  podSecurityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch

pusher:
  # The image of the injected pusher container.
  image:
    tag: ""
    digest: ""
    pullPolicy: IfNotPresent
  # Pull Secrets added to each injected Pod. They must exist in the Pod's namespace.
  imagePullSecrets: []
  # A log level, or a filter such as "pyramid_pusher=debug,warn".
  logLevel: info
  # Additional environment variables, for example [{name: HTTPS_PROXY, value: "http://proxy:3128"}].
  extraEnv: []
  # Default resources. A Pod can override them with the annotations
  # pyramid.dev/pusher-{cpu,memory}-{request,limit}.
  resources:
    requests:
      cpu: 20m
      memory: 32Mi
    limits:
      memory: 128Mi

serviceAccount:
  # Annotations for the operator's service account.
  annotations: {}

operator:
  # Every replica serves the webhook and issues certificates. The leader also runs the controllers.
  replicas: 2
  # A log level, or a filter such as "pyramid_operator=debug,warn".
  logLevel: info
  # "text" for humans, or "json" for log collectors.
  logFormat: text
  # Each replica caches all Streams and Subscriptions. Set the memory limit to at least 128 MiB plus
  # 8 KiB per object: 256Mi is enough for 16,000 objects, and 1Gi for 100,000.
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
    limits:
      memory: 256Mi
  # Consider "system-cluster-critical", because Pods that request a pusher are refused while no
  # replica is running.
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # By default, replicas are spread across nodes and zones where possible.
  topologySpreadConstraints: []
  podLabels: {}
  podAnnotations: {}
  podSecurityContext:
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  # Additional environment variables, for example [{name: TZ, value: Europe/Stockholm}].
  extraEnv: []
  # Use the host network. Enable this if the API server can reach nodes but not Pods, such as on EKS
  # with a Calico or Cilium overlay network. The namespace must admit such Pods, and the ports must
  # be free on the nodes.
  hostNetwork: false
  # Defaults to ClusterFirst, or to ClusterFirstWithHostNet with hostNetwork.
  dnsPolicy: ""
  # The ports that the operator listens on.
  ports:
    # 0 selects 10250, or 10260 with hostNetwork.
    webhook: 0
    issuer: 8443
    ops: 8444

# Namespaces in which Writers may run, in addition to the release namespace. The operator can manage
# StatefulSets, PersistentVolumeClaims and Secrets only in these. "*" allows all namespaces and is
# equivalent to cluster-admin: the operator could read any Secret and run Pods as any service
# account.
writerNamespaces: []
# The entries of writerNamespaces that the chart should create, for example [events]. All others
# must exist before installation; do not list existing namespaces here. Created namespaces are kept
# when the release is uninstalled or when they are removed from this list.
createNamespaces: []

# The Writer "default" in the release namespace, which hosts the Streams that reference no Writer.
defaultWriter:
  # The Writer, its volumes and its key are kept if you disable this or uninstall the release.
  create: true
  # Additional annotations, for example {pyramid.dev/backed-up-keys: FINGERPRINT}.
  annotations: {}
  # The Writer's spec; see "kubectl explain writer.spec". objectStorage.bucket is required. Here,
  # replicas defaults to 3, and allowedStreams to {from: All}.
  spec: {}

# Pusher injection for Pods annotated with pyramid.dev/subscriptions or pyramid.dev/append.
injector:
  enabled: true
  # With Fail, annotated Pods are refused while the operator is unavailable, because they could not
  # consume anything without a pusher. With Ignore, they start without one and nothing is enforced.
  # Other Pods are never affected.
  failurePolicy: Fail
  # How long the API server waits for the webhook, from 1 to 30 seconds.
  timeoutSeconds: 5
  # Namespaces excluded from injection, in addition to kube-system, kube-node-lease and the release
  # namespace. A namespace can also opt out with the label pyramid.dev/injection: disabled.
  excludedNamespaces: []
  # Install an admission policy that refuses Pods that request a pusher but have none, even if the
  # webhook is missing or was skipped. This only applies with failurePolicy Fail, because Ignore is
  # meant to admit such Pods.
  enforce: true
  # The CA bundle with which the API server verifies the webhook, as base64-encoded PEM. If empty,
  # the operator writes it and needs permission to update its webhook configuration. Otherwise set
  # it to the roots in the Secret pyramid-ca. A rotation of the root waits until you update it.
  caBundle: ""

# Certificates. The operator acts as its own CA.
pki:
  # The trust domain of all identities (spiffe://<trust domain>/...). It cannot be changed later.
  # Defaults to the cluster domain with a random suffix, which is chosen at the first start.
  trustDomain: ""
  # Lifetimes are at least 360 seconds. The root needs an hour plus ten times the longest of the
  # operator, pod and unbound lifetimes. The operator rotates it after two thirds of its lifetime.
  rootLifetimeSeconds: 157680000
  writerLifetimeSeconds: 2592000
  operatorLifetimeSeconds: 86400
  # The lifetime of pusher certificates.
  podLifetimeSeconds: 86400
  # The lifetime of certificates for users and programs that present a service account token.
  unboundLifetimeSeconds: 3600

# The operator's intervals and timeouts.
waits:
  # The interval at which a stable object is reconciled again.
  resyncSeconds: 300
  # The interval at which an object that is making progress is reconciled again.
  progressSeconds: 5
  # The minimum interval between status updates of statistics such as nextOffset and lagRecords.
  statsSeconds: 30
  # The interval at which the configuration of Writers is compared with the objects.
  driftSeconds: 300
  # The duration of the leader lease: how long other replicas wait after the leader is cut off.
  leaseSeconds: 15
  # How long a chunk URL that a Writer gives to a pusher is valid. The chunks of a permanently
  # deleted Stream stay in the bucket for at least twice this time. Changing this restarts Writers.
  chunkUrlSeconds: 300
  # How long after an update of a Writer its feature level is raised. Until then, it writes the
  # formats of the previous version, to which you can roll back.
  featureLevelSeconds: 86400

# The DNS domain of the cluster, used in the host names of the operator and of Writers.
clusterDomain: cluster.local

monitoring:
  # PodMonitors for the operator, Writers and pushers. Requires the Prometheus operator.
  podMonitor:
    enabled: false
    # The labels that your Prometheus selects PodMonitors by.
    labels: {}
  # Alerting rules, as a PrometheusRule.
  rules:
    enabled: false
    labels: {}
    # The URL of docs/runbooks.md. Each alert links to its section in "runbook_url".
    runbooks: docs/runbooks.md
    # PyramidSubscriptionLagging fires when the oldest unread record is older than this.
    lagSeconds: 600
  # A Grafana dashboard, as a ConfigMap. It uses the metrics that the PodMonitors collect.
  dashboard:
    enabled: false
    # The labels that your Grafana sidecar selects dashboards by.
    labels:
      grafana_dashboard: "1"

networkPolicy:
  # Create NetworkPolicies for the operator and for each Writer.
  enabled: true
  # The API server's ports as seen from the operator's Pods: the Service port and the target port.
  apiServerPorts: [443, 6443]
  # The API server's addresses, for example ["10.0.0.1/32"]. Empty allows any address.
  apiServerCIDRs: []
  # The NetworkPolicy peers from which the API server calls the webhook, for example [{ipBlock:
  # {cidr: 10.0.0.0/24}}]. Empty allows any source, including Pods.
  webhookFrom: []
  # The DNS ports. On OpenShift, policies apply to the target port, 5353.
  dnsPorts: [53, 5353]
  # The NetworkPolicy peers that may reach the metrics and health endpoints. Empty allows all.
  metricsFrom: []

selfTest:
  # An existing namespace with injection enabled. `helm test` creates a Pod there as a dry run.
  # Nothing is stored, and the test's permissions are removed afterwards.
  namespace: default
  # The image of the CLI, which `helm test` runs.
  image:
    tag: ""
    digest: ""
    pullPolicy: IfNotPresent

crds:
  # Upgrade the three CRDs in `helm upgrade`. Helm never rolls them back or deletes them. To manage
  # them yourself, disable this, install with --skip-crds, and apply the output of `helm show crds`
  # before each installation and upgrade.
  upgrade: true
