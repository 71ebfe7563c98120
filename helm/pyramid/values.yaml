# Values of the chart "pyramid". One release per cluster: the kinds and the webhook have fixed names.
# The least that is useful is a bucket:
#
#   defaultWriter:
#     spec:
#       objectStorage:
#         bucket: my-events
#
# The images are in no public registry: `make images` builds them. Push them to a registry of yours,
# and name it in the three values "repository". The defaults are found only on nodes that have the
# images loaded under these names.

# Labels for all objects of the chart.
commonLabels: {}

# Image of the operator.
image:
  repository: localhost/pyramid-operator
  # Empty: the version of the chart's application.
  tag: ""
  # Such as "sha256:..."; comes before the tag.
  digest: ""
  pullPolicy: IfNotPresent

# Secrets with which the images of operator and Writers are pulled, such as [{name: registry}].
imagePullSecrets: []

writer:
  # Image of Writers whose spec names none.
  image:
    repository: localhost/pyramid-writer
    tag: ""
    digest: ""
    pullPolicy: IfNotPresent
  # Security context of the Pods of Writers; "runAsNonRoot" and "seccompProfile" are always set. On
  # OpenShift, which chooses the group itself, set fsGroup to null. A change restarts Writers.
  podSecurityContext:
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch

pusher:
  # Image of the container that is added to Pods.
  image:
    repository: localhost/pyramid-pusher
    tag: ""
    digest: ""
    pullPolicy: IfNotPresent
  # Secrets that are added to those of the Pod, to pull the image. They must be in its namespace.
  imagePullSecrets: []
  # What it logs: a level, or more finely "pyramid_sidecar=debug,warn".
  logLevel: info
  # Resources, where the annotations pyramid.dev/pusher-{cpu,memory}-{request,limit} of a Pod say
  # nothing else.
  resources:
    requests:
      cpu: 20m
      memory: 32Mi
    limits:
      memory: 128Mi

serviceAccount:
  # Annotations of the operator's service account.
  annotations: {}

operator:
  # Every replica answers the webhook and gives out certificates, one of them runs the controllers.
  replicas: 2
  # What it logs: a level, or more finely "pyramid_operator=debug,warn".
  logLevel: info
  # "text" for people, "json" for collectors of logs.
  logFormat: text
  # Each replica keeps a part of all Streams and Subscriptions in memory. Set the limit to at least 128 MiB and
  # 8 KiB for each of them: 256Mi is enough for 16,000, and 1Gi for 100,000.
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
    limits:
      memory: 256Mi
  # Such as "system-cluster-critical": Pods that ask for a pusher are refused while no replica runs.
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # Empty: spread over nodes and zones, as far as there are several.
  topologySpreadConstraints: []
  podLabels: {}
  podAnnotations: {}
  podSecurityContext:
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  # More environment variables, such as [{name: TZ, value: Europe/Stockholm}].
  extraEnv: []
  # Use the network of the node. It is for clusters whose API server reaches nodes, but no Pods, such
  # as EKS with Calico or Cilium as an overlay network. The namespace must admit such Pods, and the
  # ports must be free on the nodes.
  hostNetwork: false
  # Empty: ClusterFirst, or ClusterFirstWithHostNet with hostNetwork.
  dnsPolicy: ""
  # Ports on which the operator listens.
  ports:
    # 0: 10250, or 10260 with hostNetwork.
    webhook: 0
    issuer: 8443
    ops: 8444
  # Report Pods that ask for a pusher and have none. For that the operator watches all Pods of the
  # cluster; without it, it may only read one by its name.
  podAudit: true

# Namespaces in which Writers may run, beside that of the release. There the operator may manage
# StatefulSets, volume claims and Secrets; elsewhere it has no such right. "*" stands for all, and is as
# good as all rights in the cluster: the operator may read each Secret and run Pods as each service
# account.
writerNamespaces: []
# Those of writerNamespaces that the chart creates, such as [events]. The others must exist before the
# release is installed. A namespace that exists already does not belong here. They stay when the release is
# uninstalled, or when they are removed from this list.
createNamespaces: []

# The Writer "default" in the namespace of the release. It keeps the Streams that name no Writer.
defaultWriter:
  # Make it when the first such Stream appears. The operator reads "spec" then and never again: make
  # later changes to the Writer itself, with "kubectl edit writers.pyramid.dev default".
  create: true
  # Its spec, as "kubectl explain writer.spec" describes it. Needs objectStorage.bucket; without
  # that, Streams wait and say so. allowedStreams is {from: All} unless it is given.
  spec: {}

# How pushers get into Pods with the annotations pyramid.dev/subscriptions or pyramid.dev/append.
injector:
  enabled: true
  # Fail: such a Pod is refused while no operator answers; it would consume nothing without its
  # pusher. Ignore: it starts without one, and nothing is enforced. All other Pods are never held
  # back.
  failurePolicy: Fail
  # How long the API server waits for the operator. Unit: seconds, 1 to 30.
  timeoutSeconds: 5
  # Namespaces that never get pushers, beside kube-system, kube-node-lease and that of the release.
  # A namespace can also say so itself, with the label pyramid.dev/injection: disabled.
  excludedNamespaces: []
  # A policy of the API server that refuses a Pod that asks for a pusher and has none, also while
  # the webhook is gone or was passed over. Only with failurePolicy Fail: with Ignore it would refuse
  # the very Pods that may start.
  enforce: true
  # The roots by which the API server believes the webhook, PEM in base64. Empty: the operator writes
  # them, and may change the configuration of its webhook for that. Otherwise set this to the field
  # "tls.crt" of the Secret pyramid-ca, and again before a new root signs.
  caBundle: ""

# Certificates: the operator is its own authority.
pki:
  # Trust domain of all identities (spiffe://<trust domain>/...). It can never be changed. Empty:
  # the cluster domain and a random suffix, chosen at the first start.
  trustDomain: ""
  # How long the authority's own certificate lives, at least 3960. Unit of all below: seconds; the
  # others live for 360 at least.
  rootLifetimeSeconds: 157680000
  writerLifetimeSeconds: 2592000
  operatorLifetimeSeconds: 86400
  # Certificates of Pods with a pusher.
  podLifetimeSeconds: 86400
  # Certificates of people and programs that show a token of a service account.
  unboundLifetimeSeconds: 3600

# Periods and waits of the operator. Unit: seconds.
waits:
  # A stable object is looked at again after this long.
  resyncSeconds: 300
  # One that makes progress.
  progressSeconds: 5
  # Numbers such as nextOffset and lagRecords are written at most this often for one object.
  statsSeconds: 30
  # What Writers are configured with is compared with the objects this often.
  driftSeconds: 300
  # How long a leading operator that is cut off keeps the others waiting.
  leaseSeconds: 15
  # How long the URL of a chunk works that a Writer gives to a pusher. The chunks of a Stream that is
  # deleted for good leave the bucket after twice this time. A change restarts Writers.
  chunkUrlSeconds: 300

# DNS domain of the cluster. Pods reach the operator and Writers by names that end with it.
clusterDomain: cluster.local

monitoring:
  # PodMonitors for the operator, Writers and pushers. Needs the Prometheus operator.
  podMonitor:
    enabled: false
    # Labels by which your Prometheus finds them.
    labels: {}
  # Alerts, as a PrometheusRule.
  rules:
    enabled: false
    labels: {}
    # Where people find docs/runbooks.md: each alert names its part of it as "runbook_url".
    runbooks: docs/runbooks.md
  # A dashboard for Grafana, as a ConfigMap. Its queries want what the PodMonitors collect.
  dashboard:
    enabled: false
    # Labels by which the sidecar of your Grafana finds it.
    labels:
      grafana_dashboard: "1"

networkPolicy:
  # NetworkPolicies for the operator, and for Writers in namespaces that have a name here: where
  # writerNamespaces is "*", yours are the only ones.
  enabled: true
  # Ports of the API server, as the operator's Pods reach it: of its Service, and behind it.
  apiServerPorts: [443, 6443]
  # Addresses at which the operator reaches the API server, such as ["10.0.0.1/32"]. Empty: any.
  apiServerCIDRs: []
  # Where the API server calls the webhook from: peers of a NetworkPolicy, such as
  # [{ipBlock: {cidr: 10.0.0.0/24}}]. Empty: everywhere, also from Pods.
  webhookFrom: []
  # Ports of DNS. On OpenShift, policies see the port behind the Service, 5353.
  dnsPorts: [53, 5353]
  # Who may read metrics and health: peers of a NetworkPolicy. Empty: everybody.
  metricsFrom: []

selfTest:
  # A namespace that is there and gets pushers. `helm test` makes a Pod there on trial: nothing of it
  # is stored, and no right to do so is left.
  namespace: default

crds:
  # Install and upgrade the three kinds with the release. Off: apply crds/yaml of the repository
  # yourself, before each upgrade.
  install: true
  # Keep them when the release is uninstalled or "install" is switched off. Without them all Writers,
  # Streams and Subscriptions are gone.
  keep: true
