# Values of the pyramid chart. Install one release per cluster, because the CRDs and the webhook
# have fixed names. The minimum configuration is a bucket:
#
#   defaultWriter:
#     spec:
#       objectStore:
#         bucket: my-events
#
# `make reference` generates docs/reference/chart.md from the comment above each value.

# Ignored by this chart. A parent chart can use it in `condition: pyramid.enabled`.
enabled: true

# Labels added to all objects of the chart.
commonLabels: {}

# Settings for all images.
image:
  # The registry and path that hold pyramid-operator, pyramid-writer, pyramid-pusher and pyramid,
  # such as "registry.example.com/pyramid". A chart that `make release` pushed defaults to its own
  # registry.
  # "localhost" only works on nodes that have the images preloaded.
  registry: localhost
  # The tag of all images that have no tag or digest of their own. If empty, it is the chart's
  # appVersion.
  tag: ""
  # The pull policy of all images.
  pullPolicy: IfNotPresent

# Pull Secrets for the operator and Writer images, for example `[{name: registry}]`.
imagePullSecrets: []

# Settings for all Writers.
writer:
  # The image for Writers that do not specify one.
  image:
    # The tag of the Writer image. If empty, it is image.tag.
    tag: ""
    # The digest of the Writer image. Takes precedence over the tag.
    digest: ""
  # The security context of Writer Pods. "runAsNonRoot" and "seccompProfile" are always set. On
  # OpenShift, which assigns the group itself, the default fsGroup is left out. Changing this restarts
  # Writers. Settings that violate the restricted Pod Security Standard are rejected.
  podSecurityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
  # How long a chunk URL that a Writer gives to a pusher is valid. The chunks of a permanently
  # deleted Stream stay in the bucket for at least twice this time. Changing this restarts Writers.
  chunkURLLifetimeSeconds: 300
  # How long after an update of a Writer its feature level is raised. Until then, it writes the
  # formats of the previous version, to which you can roll back.
  featureLevelDelaySeconds: 86400

# Settings for the pusher, which is injected into the Pods of applications.
pusher:
  # The image of the injected pusher container.
  image:
    # The tag of the pusher image. If empty, it is image.tag.
    tag: ""
    # The digest of the pusher image. Takes precedence over the tag.
    digest: ""
  # Pull Secrets added to each injected Pod. They must exist in the Pod's namespace.
  imagePullSecrets: []
  # A log level, or a filter such as "pyramid_pusher=debug,warn".
  logLevel: info
  # Additional environment variables, such as `[{name: HTTPS_PROXY, value: "http://proxy:3128"}]`.
  extraEnv: []
  # Default resources. A Pod can override them with the annotations
  # pyramid.dev/pusher-{cpu,memory}-{request,limit}.
  resources:
    requests:
      cpu: 20m
      memory: 32Mi
    limits:
      memory: 128Mi

# Settings for the operator.
operator:
  # The image of the operator.
  image:
    # The tag of the operator image. If empty, it is image.tag.
    tag: ""
    # The digest of the operator image, such as "sha256:...". Takes precedence over the tag.
    digest: ""
  # The operator's service account.
  serviceAccount:
    # Annotations for the operator's service account.
    annotations: {}
  # The number of replicas. Every replica serves the webhook and issues certificates. The leader
  # also runs the controllers.
  replicas: 2
  # A log level, or a filter such as "pyramid_operator=debug,warn".
  logLevel: info
  # "text" for humans, or "json" for log collectors.
  logFormat: text
  # The minimum interval between status updates of statistics such as nextOffset and lagRecords.
  statusIntervalSeconds: 30
  # The resources of each replica, which caches all Streams and Subscriptions. Set the memory limit
  # to at least 128 MiB plus 8 KiB per object: 256Mi is enough for 16,000 objects, and 1Gi for
  # 100,000. The Pods of the chart's hooks and of `helm test` get the same resources.
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
    limits:
      memory: 256Mi
  # The PriorityClass of the Pods. Consider "system-cluster-critical", because Pods that request a
  # pusher are refused while no replica is running. For such a class, the chart adds the
  # ResourceQuota that GKE requires.
  priorityClassName: ""
  # The labels that a node must have to run the operator.
  nodeSelector: {}
  # The tolerations of the Pods.
  tolerations: []
  # The node and Pod affinity of the Pods.
  affinity: {}
  # How the Pods are spread. If empty, they are spread across nodes and zones where possible.
  topologySpreadConstraints: []
  # Additional labels of the Pods.
  podLabels: {}
  # Additional annotations of the Pods.
  podAnnotations: {}
  # The security context of the Pods.
  podSecurityContext:
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  # Additional environment variables, for example `[{name: TZ, value: Europe/Stockholm}]`.
  extraEnv: []
  # Use the host network. Enable this if the API server can reach nodes but not Pods, such as on EKS
  # with a Calico or Cilium overlay network. The namespace must admit such Pods, and the ports must
  # be free on the nodes.
  hostNetwork: false
  # The ports that the operator listens on.
  ports:
    # The port of the admission webhook. 0 selects 10250, or 10260 with hostNetwork.
    webhook: 0
    # The port of the certificate issuer.
    issuer: 8443
    # The port of the health probes and metrics.
    ops: 8444

# Namespaces in which Writers may run, in addition to the release namespace. Create them first. The
# operator can manage StatefulSets, PersistentVolumeClaims and Secrets only in these. "*" allows all
# namespaces and is equivalent to cluster-admin: the operator could read any Secret and run Pods as
# any service account.
writerNamespaces: []

# The Writer "default" in the release namespace, which hosts the Streams that reference no Writer.
defaultWriter:
  # Create the Writer. The Writer, its volumes and its key are kept if you disable this or uninstall
  # the release.
  create: true
  # Additional annotations, for example `{pyramid.dev/backed-up-keys: FINGERPRINT}`.
  annotations: {}
  # The Writer's spec; see "kubectl explain writer.spec". objectStore.bucket is required. This Writer
  # serves the whole cluster, so the chart sets allowedStreams to {from: All} unless you set it.
  spec: {}

# Pusher injection for Pods annotated with pyramid.dev/subscriptions, pyramid.dev/append, pyramid.dev/outbox or pyramid.dev/kafka.
injector:
  # Install the webhook that injects pushers.
  enabled: true
  # With Fail, an annotated Pod is refused if it gets no pusher, because the operator is unavailable
  # or the webhook is missing. With Ignore, it starts without one, and can neither append nor consume.
  # Other Pods are never affected.
  failurePolicy: Fail
  # How long the API server waits for the webhook, from 1 to 30 seconds.
  timeoutSeconds: 5
  # Namespaces excluded from injection, in addition to kube-system, kube-node-lease and the release
  # namespace. A namespace can also opt out with the label pyramid.dev/injection: disabled.
  excludedNamespaces: []
  # The CA bundle with which the API server verifies the webhook, as base64-encoded PEM. If empty,
  # the operator writes it and needs permission to update its webhook configuration, with which a
  # compromised operator can become cluster-admin. Otherwise set it to the roots in the Secret
  # pyramid-ca. A rotation of the root waits until you update it.
  caBundle: ""

# Certificates. The operator acts as its own CA.
pki:
  # The trust domain of all identities (spiffe://DOMAIN/...). It cannot be changed later.
  # Defaults to the cluster domain with a random suffix, which is chosen at the first start.
  trustDomain: ""
  # The lifetime of the root certificate. It must be at least an hour plus ten times the longer of
  # the pod and user lifetimes. The operator rotates the root after two thirds of it.
  rootLifetimeSeconds: 157680000
  # The lifetime of Writer certificates.
  writerLifetimeSeconds: 2592000
  # The lifetime of the certificates of pushers and of the operator.
  podLifetimeSeconds: 86400
  # The lifetime of certificates for users and programs that present a service account token.
  userLifetimeSeconds: 3600

# The DNS domain of the cluster, used in the host names of the operator and of Writers.
clusterDomain: cluster.local

# Metrics, alerts and a dashboard.
monitoring:
  podMonitor:
    # Create PodMonitors for the operator, Writers and pushers. Requires the Prometheus operator.
    enabled: false
    # The labels that your Prometheus selects PodMonitors by.
    labels: {}
  rules:
    # Create the alerting rules, as a PrometheusRule.
    enabled: false
    # The labels that your Prometheus selects rules by.
    labels: {}
    # The URL of docs/reference/alerts.md. Each alert links to its section in "runbook_url".
    runbooks: docs/reference/alerts.md
    # PyramidSubscriptionLagging fires when the oldest unread record is older than this.
    lagSeconds: 600
  dashboard:
    # Create a Grafana dashboard, as a ConfigMap. It uses the metrics that the PodMonitors collect.
    enabled: false
    # The labels that your Grafana sidecar selects dashboards by.
    labels:
      grafana_dashboard: "1"

# The NetworkPolicies of the operator and the Writers.
networkPolicy:
  # Create NetworkPolicies for the operator and for each Writer.
  enabled: true
  # The API server's ports as seen from the operator's Pods: the Service port and the target port,
  # for example `[443, 6443]`. Empty allows any TCP port.
  apiServerPorts: []
  # The API server's addresses, for example `["10.0.0.1/32"]`. Empty allows any address.
  apiServerCIDRs: []
  # The NetworkPolicy peers from which the API server calls the webhook, for example
  # `[{ipBlock: {cidr: 10.0.0.0/24}}]`. Empty allows any source, including Pods.
  webhookFrom: []
  # The DNS ports. On OpenShift, policies apply to the target port, 5353.
  dnsPorts: [53, 5353]
  # The NetworkPolicy peers that may reach the metrics and health endpoints. Empty allows all.
  metricsFrom: []

# Settings for `helm test`.
selfTest:
  # An existing namespace with injection enabled. `helm test` creates a Pod there as a dry run.
  # Nothing is stored, and the test's permissions are removed afterwards.
  namespace: default
  # The image of the CLI, which `helm test` runs.
  image:
    # The tag of the CLI image. If empty, it is image.tag.
    tag: ""
    # The digest of the CLI image. Takes precedence over the tag.
    digest: ""

# The custom resource definitions.
crds:
  # Upgrade the three CRDs in `helm upgrade`. Helm never rolls them back or deletes them. To manage
  # them yourself, disable this, install with --skip-crds, and apply the output of `helm show crds`
  # before each installation and upgrade. With Helm 3, this only checks that they are current.
  upgrade: true
