---
# Generated from the Rust types by `cargo run --bin crdgen`. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: writers.pyramid.dev
  labels:
    app.kubernetes.io/part-of: pyramid
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  group: pyramid.dev
  names:
    categories:
    - pyramid
    kind: Writer
    plural: writers
    shortNames:
    - pwr
    singular: writer
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: The desired number of replicas
      jsonPath: .spec.replicas
      name: Replicas
      type: integer
    - description: The number of healthy replicas
      jsonPath: .status.readyReplicas
      name: Up
      type: integer
    - description: The Pod that accepts appends
      jsonPath: .status.leader
      name: Leader
      type: string
    - description: The number of bound Streams
      jsonPath: .status.streamCount
      name: Streams
      type: integer
    - jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=='Degraded')].status
      name: Degraded
      type: string
    - jsonPath: .status.conditions[?(@.type=='ObjectStoreReady')].status
      name: Bucket-Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=='Ready')].reason
      name: Reason
      priority: 1
      type: string
    - description: The age of the oldest record that is not archived in the bucket yet
      jsonPath: .status.recoveryPointTime
      name: Recovery-Point
      priority: 1
      type: date
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1
    schema:
      openAPIV3Schema:
        description: >-
          A Writer stores Streams. It persists records on its volumes and ships them to a
          bucket, compressed and encrypted. One Writer serves many Streams. You rarely
          need to create one, because the chart creates a default Writer for Streams without a
          writerRef.
        properties:
          metadata:
            properties:
              name:
                maxLength: 40
                pattern: ^[a-z]([-a-z0-9]*[a-z0-9])?$
                type: string
            type: object
          spec:
            description: The desired state of the Writer.
            properties:
              allowedStreams:
                default:
                  from: Same
                description: Controls which Streams may bind to this Writer.
                properties:
                  from:
                    default: Same
                    description: >-
                      Same allows only Streams in the Writer's namespace. All allows Streams in any
                      namespace.
                    enum:
                    - Same
                    - All
                    type: string
                type: object
              chunks:
                description: >-
                  Determines when the records of a Stream are sealed into a chunk and shipped to
                  the bucket. A change restarts the replicas, one at a time.
                properties:
                  maxAgeSeconds:
                    description: >-
                      The age of the oldest record at which a chunk is sealed, in seconds. It also
                      sets how often snapshots are published. A shorter age removes trimmed chunks from
                      the bucket sooner, but costs more requests. Defaults to 3600.
                    format: int32
                    maximum: 86400
                    minimum: 1
                    type: integer
                  maxBytes:
                    description: >-
                      The size of the records at which a chunk is sealed, from 64Ki to 64Mi. Defaults
                      to 8Mi. The Writer reduces it if its memory limit is less than 12 times this
                      size plus 64Mi.
                    maxLength: 32
                    minLength: 1
                    pattern: ^[0-9]+([.][0-9]+)?([kMGTPE]|[KMGTPE]i)?$
                    type: string
                    x-kubernetes-validations:
                    - message: chunks.maxBytes must be from 64Ki to 64Mi
                      rule: "!isQuantity(self) || (quantity(self).compareTo(quantity('64Ki')) >= 0 && quantity(self).compareTo(quantity('64Mi')) <= 0)"
                type: object
              encryption:
                description: "The key that encrypts all data in the bucket. If unset, the operator generates one and stores it in the Secret \"NAME-writer-kek\". Back up this key: the bucket cannot be decrypted without it. You can switch to another Secret that has the same keys, which restarts the replicas one at a time."
                properties:
                  keySecretRef:
                    description: >-
                      A Secret in the Writer's namespace that maps key numbers ("1", "2", ...) to
                      32-byte keys. All are used for decryption. A higher number takes over encryption
                      once the annotation pyramid.dev/backed-up-keys names its fingerprint.
                    properties:
                      name:
                        description: The name of the referenced object.
                        maxLength: 253
                        minLength: 1
                        pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                        type: string
                    required:
                    - name
                    type: object
                required:
                - keySecretRef
                type: object
              image:
                description: >-
                  The container image of the Writer. Defaults to the image that matches the
                  operator's version. Set it only to test a custom build.
                maxLength: 512
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: image must be a reference such as registry.example.com/pyramid-writer:0.1.0
                  rule: self.matches('^[a-zA-Z0-9][a-zA-Z0-9._:/@-]*$')
              objectStore:
                description: The bucket to which sealed chunks of the log are shipped.
                properties:
                  account:
                    description: >-
                      The Azure storage account. Required for Azure, and not allowed otherwise.
                      Immutable.
                    maxLength: 24
                    minLength: 3
                    pattern: ^[a-z0-9]+$
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        objectStore.account is immutable; if the Writer has never been ready, run
                        `kubectl delete pwr NAME --namespace NAMESPACE` and try again
                      rule: self == oldSelf
                  archiveIntervalSeconds:
                    description: >-
                      How often new log entries are uploaded to the bucket, in seconds. A loss of all
                      volumes costs about this much. A longer interval saves requests and uploaded
                      bytes. Defaults to 2.
                    format: int32
                    maximum: 600
                    minimum: 1
                    type: integer
                  bucket:
                    description: The name of an existing bucket, or of a container on Azure. Immutable.
                    maxLength: 63
                    minLength: 3
                    pattern: ^[a-z0-9][a-z0-9._-]*[a-z0-9]$
                    type: string
                    x-kubernetes-validations:
                    - message: objectStore.bucket must not contain consecutive dots or be an IP address
                      rule: "!self.contains('..') && !isIP(self)"
                  caConfigMapRef:
                    description: >-
                      A ConfigMap in the Writer's namespace whose key "ca.crt" holds the CA
                      certificates for the object store. Defaults to the public root CAs.
                    properties:
                      name:
                        description: The name of the referenced object.
                        maxLength: 253
                        minLength: 1
                        pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                        type: string
                    required:
                    - name
                    type: object
                  credentialsSecretRef:
                    description: >-
                      A Secret in the Writer's namespace. For S3 it has the keys "accessKeyId",
                      "secretAccessKey" and, for temporary credentials, "sessionToken". For GCS it has
                      "serviceAccountKey", a JSON key, and for Azure "accountKey". If unset, the Writer uses
                      the identity of its service account.
                    properties:
                      name:
                        description: The name of the referenced object.
                        maxLength: 253
                        minLength: 1
                        pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                        type: string
                    required:
                    - name
                    type: object
                  endpoint:
                    description: >-
                      The URL of the object store, consisting of http or https, a host and an
                      optional port. Defaults to the provider's public service. It can be changed after
                      creation, but not added or removed.
                    maxLength: 512
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: objectStore.endpoint must be an http or https URL
                      rule: isURL(self) && url(self).getScheme() in ['https', 'http']
                    - message: >-
                        objectStore.endpoint must contain only a scheme, host and port, such as
                        https://s3.example.com:9000; put credentials in a Secret
                      rule: "!isURL(self) || self.matches('^[a-zA-Z]+://[^/?#@]+/?$')"
                    - message: >-
                        objectStore.endpoint must not point to an instance metadata service, such as
                        169.254.169.254; use the address of an object store
                      rule: "!self.matches('(?i)^[a-z]+://(169[.]254[.][0-9.]*|0[.]0[.]0[.]0|100[.]100[.]100[.]200|168[.]63[.]129[.]16|192[.]0[.]0[.]192|metadata[.]?|metadata[.]google[.]internal[.]?|instance-data[.]?|[0-9]+([.][0-9]+){0,2}[.]?|([0-9]+[.]){4}|([0-9]+[.])*0[0-9]+([.][0-9]+)*|([^/:]*[.])?0x[0-9a-f]*[.]?|\\\\[(fe[89ab][0-9a-f]:.*|fd00:ec2::254|fd20:ce::254|::|.*[.%].*|(0*:)*:?ffff:.*)\\\\])(:[0-9]*)?/?$')"
                  prefix:
                    description: >-
                      The key prefix for all objects. Defaults to "NAMESPACE/NAME". Immutable. The
                      objects of a previous Writer below it keep a new one from being founded.
                    maxLength: 256
                    minLength: 1
                    pattern: ^[A-Za-z0-9_-][A-Za-z0-9._-]*(/[A-Za-z0-9_-][A-Za-z0-9._-]*)*/?$
                    type: string
                  provider:
                    default: S3
                    description: >-
                      S3 for Amazon S3 and compatible stores, GCS for Google Cloud Storage, or Azure
                      for Azure Blob Storage. Immutable.
                    enum:
                    - S3
                    - GCS
                    - Azure
                    type: string
                  recoveryWindowSeconds:
                    description: >-
                      How far back an export can read, and how far a copy of the bucket may lag, in
                      seconds. Deleted Streams and old keys leave the bucket after one to three such
                      windows. Defaults to 3600.
                    format: int32
                    maximum: 2592000
                    minimum: 1
                    type: integer
                  region:
                    description: >-
                      The region of an S3 bucket, such as "eu-north-1". Defaults to the region
                      configured in the environment.
                    maxLength: 64
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        objectStore.region must consist of lowercase letters, digits and '-', such as
                        eu-north-1
                      rule: self.matches('^[a-z0-9-]+$')
                required:
                - bucket
                type: object
                x-kubernetes-validations:
                - fieldPath: .bucket
                  message: >-
                    objectStore.bucket is immutable; if the Writer has never been ready, run
                    `kubectl delete pwr NAME --namespace NAMESPACE` and try again
                  rule: self.bucket == oldSelf.bucket
                - fieldPath: .prefix
                  message: >-
                    objectStore.prefix cannot be added, changed or removed; if the Writer has never
                    been ready, run `kubectl delete pwr NAME --namespace NAMESPACE` and try again
                  rule: >-
                    has(self.prefix) == has(oldSelf.prefix) && (!has(self.prefix) || self.prefix ==
                    oldSelf.prefix)
                - fieldPath: .endpoint
                  message: >-
                    objectStore.endpoint cannot be added or removed; if the Writer has never been
                    ready, run `kubectl delete pwr NAME --namespace NAMESPACE` and try again
                  rule: has(self.endpoint) == has(oldSelf.endpoint)
                - fieldPath: .provider
                  message: >-
                    objectStore.provider is immutable; if the Writer has never been ready, run
                    `kubectl delete pwr NAME --namespace NAMESPACE` and try again
                  rule: self.provider == oldSelf.provider
                - fieldPath: .account
                  message: >-
                    objectStore.account is required for the provider Azure, and not allowed for
                    others
                  rule: has(self.account) == (self.provider == 'Azure')
                - fieldPath: .region
                  message: objectStore.region applies only to the provider S3
                  rule: "!has(self.region) || self.provider == 'S3'"
                - fieldPath: .bucket
                  message: objectStore.bucket may contain underscores only with the provider GCS
                  rule: "!self.bucket.contains('_') || self.provider == 'GCS'"
                - fieldPath: .bucket
                  message: >-
                    objectStore.bucket is an Azure container, and must not contain dots or
                    consecutive hyphens
                  rule: self.provider != 'Azure' || !self.bucket.matches('[.]|--')
              pod:
                description: >-
                  The labels, annotations, service account, environment, user and placement of
                  the Pods. A change restarts the replicas, one at a time.
                properties:
                  affinity:
                    description: >-
                      The affinity of the replica Pods, in addition to a preference for nodes without
                      another replica. Pod affinity and anti-affinity apply only to Pods in the
                      Writer's namespace.
                    properties:
                      nodeAffinity:
                        description: Describes node affinity scheduling rules for the pod.
                        properties:
                          preferredDuringSchedulingIgnoredDuringExecution:
                            description: >-
                              The scheduler will prefer to schedule pods to nodes that satisfy the affinity
                              expressions specified by this field, but it may choose a node that violates one or
                              more of the expressions.
                            items:
                              description: >-
                                An empty preferred scheduling term matches all objects with implicit weight 0
                                (i.e.
                              properties:
                                preference:
                                  description: A node selector term, associated with the corresponding weight.
                                  properties:
                                    matchExpressions:
                                      description: A list of node selector requirements by node's labels.
                                      items:
                                        description: >-
                                          A node selector requirement is a selector that contains values, a key, and an
                                          operator that relates the key and values.
                                        properties:
                                          key:
                                            description: The label key that the selector applies to.
                                            maxLength: 317
                                            type: string
                                          operator:
                                            description: Represents a key's relationship to a set of values.
                                            maxLength: 317
                                            type: string
                                          values:
                                            description: An array of string values.
                                            items:
                                              maxLength: 63
                                              type: string
                                            maxItems: 16
                                            type: array
                                            x-kubernetes-list-type: atomic
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      maxItems: 4
                                      type: array
                                      x-kubernetes-list-type: atomic
                                    matchFields:
                                      description: A list of node selector requirements by node's fields.
                                      items:
                                        description: >-
                                          A node selector requirement is a selector that contains values, a key, and an
                                          operator that relates the key and values.
                                        properties:
                                          key:
                                            description: The label key that the selector applies to.
                                            maxLength: 317
                                            type: string
                                          operator:
                                            description: Represents a key's relationship to a set of values.
                                            maxLength: 317
                                            type: string
                                          values:
                                            description: An array of string values.
                                            items:
                                              maxLength: 63
                                              type: string
                                            maxItems: 16
                                            type: array
                                            x-kubernetes-list-type: atomic
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      maxItems: 4
                                      type: array
                                      x-kubernetes-list-type: atomic
                                  type: object
                                weight:
                                  description: >-
                                    Weight associated with matching the corresponding nodeSelectorTerm, in the
                                    range 1-100.
                                  format: int32
                                  type: integer
                              required:
                              - preference
                              - weight
                              type: object
                            maxItems: 4
                            type: array
                            x-kubernetes-list-type: atomic
                          requiredDuringSchedulingIgnoredDuringExecution:
                            description: >-
                              If the affinity requirements specified by this field are not met at scheduling
                              time, the pod will not be scheduled onto the node.
                            properties:
                              nodeSelectorTerms:
                                description: Required.
                                items:
                                  description: A null or empty node selector term matches no objects.
                                  properties:
                                    matchExpressions:
                                      description: A list of node selector requirements by node's labels.
                                      items:
                                        description: >-
                                          A node selector requirement is a selector that contains values, a key, and an
                                          operator that relates the key and values.
                                        properties:
                                          key:
                                            description: The label key that the selector applies to.
                                            maxLength: 317
                                            type: string
                                          operator:
                                            description: Represents a key's relationship to a set of values.
                                            maxLength: 317
                                            type: string
                                          values:
                                            description: An array of string values.
                                            items:
                                              maxLength: 63
                                              type: string
                                            maxItems: 16
                                            type: array
                                            x-kubernetes-list-type: atomic
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      maxItems: 4
                                      type: array
                                      x-kubernetes-list-type: atomic
                                    matchFields:
                                      description: A list of node selector requirements by node's fields.
                                      items:
                                        description: >-
                                          A node selector requirement is a selector that contains values, a key, and an
                                          operator that relates the key and values.
                                        properties:
                                          key:
                                            description: The label key that the selector applies to.
                                            maxLength: 317
                                            type: string
                                          operator:
                                            description: Represents a key's relationship to a set of values.
                                            maxLength: 317
                                            type: string
                                          values:
                                            description: An array of string values.
                                            items:
                                              maxLength: 63
                                              type: string
                                            maxItems: 16
                                            type: array
                                            x-kubernetes-list-type: atomic
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      maxItems: 4
                                      type: array
                                      x-kubernetes-list-type: atomic
                                  type: object
                                maxItems: 4
                                type: array
                                x-kubernetes-list-type: atomic
                            required:
                            - nodeSelectorTerms
                            type: object
                        type: object
                      podAffinity:
                        description: Describes pod affinity scheduling rules (e.g.
                        properties:
                          preferredDuringSchedulingIgnoredDuringExecution:
                            description: >-
                              The scheduler will prefer to schedule pods to nodes that satisfy the affinity
                              expressions specified by this field, but it may choose a node that violates one or
                              more of the expressions.
                            items:
                              description: >-
                                The weights of all of the matched WeightedPodAffinityTerm fields are added
                                per-node to find the most preferred node(s)
                              properties:
                                podAffinityTerm:
                                  description: Required.
                                  properties:
                                    labelSelector:
                                      description: A label query over a set of resources, in this case pods.
                                      properties:
                                        matchExpressions:
                                          description: matchExpressions is a list of label selector requirements.
                                          items:
                                            description: >-
                                              A label selector requirement is a selector that contains values, a key, and an
                                              operator that relates the key and values.
                                            properties:
                                              key:
                                                description: key is the label key that the selector applies to.
                                                maxLength: 317
                                                type: string
                                              operator:
                                                description: operator represents a key's relationship to a set of values.
                                                maxLength: 317
                                                type: string
                                              values:
                                                description: values is an array of string values.
                                                items:
                                                  maxLength: 63
                                                  type: string
                                                maxItems: 16
                                                type: array
                                                x-kubernetes-list-type: atomic
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          maxItems: 4
                                          type: array
                                          x-kubernetes-list-type: atomic
                                        matchLabels:
                                          additionalProperties:
                                            maxLength: 63
                                            type: string
                                          description: matchLabels is a map of {key,value} pairs.
                                          maxProperties: 4
                                          type: object
                                          x-kubernetes-validations:
                                          - message: a key must have at most 317 characters
                                            rule: self.all(key, key.size() <= 317)
                                      type: object
                                    matchLabelKeys:
                                      description: >-
                                        MatchLabelKeys is a set of pod label keys to select which pods will be taken
                                        into consideration.
                                      items:
                                        maxLength: 317
                                        type: string
                                      maxItems: 4
                                      type: array
                                      x-kubernetes-list-type: atomic
                                    mismatchLabelKeys:
                                      description: >-
                                        MismatchLabelKeys is a set of pod label keys to select which pods will be taken
                                        into consideration.
                                      items:
                                        maxLength: 317
                                        type: string
                                      maxItems: 4
                                      type: array
                                      x-kubernetes-list-type: atomic
                                    topologyKey:
                                      description: >-
                                        This pod should be co-located (affinity) or not co-located (anti-affinity) with
                                        the pods matching the labelSelector in the specified namespaces, where
                                        co-located is defined as running on a node whose value of the label with key topologyKey
                                        matches that of any node on which any of the selected pods is running.
                                      maxLength: 317
                                      type: string
                                  required:
                                  - topologyKey
                                  type: object
                                weight:
                                  description: >-
                                    weight associated with matching the corresponding podAffinityTerm, in the range
                                    1-100.
                                  format: int32
                                  type: integer
                              required:
                              - podAffinityTerm
                              - weight
                              type: object
                            maxItems: 4
                            type: array
                            x-kubernetes-list-type: atomic
                          requiredDuringSchedulingIgnoredDuringExecution:
                            description: >-
                              If the affinity requirements specified by this field are not met at scheduling
                              time, the pod will not be scheduled onto the node.
                            items:
                              description: >-
                                Defines a set of pods (namely those matching the labelSelector relative to the
                                given namespace(s)) that this pod should be co-located (affinity) or not
                                co-located (anti-affinity) with, where co-located is defined as running on a node whose
                                value of the label with key <topologyKey> matches that of any node on which a pod
                                of the set of pods is running
                              properties:
                                labelSelector:
                                  description: A label query over a set of resources, in this case pods.
                                  properties:
                                    matchExpressions:
                                      description: matchExpressions is a list of label selector requirements.
                                      items:
                                        description: >-
                                          A label selector requirement is a selector that contains values, a key, and an
                                          operator that relates the key and values.
                                        properties:
                                          key:
                                            description: key is the label key that the selector applies to.
                                            maxLength: 317
                                            type: string
                                          operator:
                                            description: operator represents a key's relationship to a set of values.
                                            maxLength: 317
                                            type: string
                                          values:
                                            description: values is an array of string values.
                                            items:
                                              maxLength: 63
                                              type: string
                                            maxItems: 16
                                            type: array
                                            x-kubernetes-list-type: atomic
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      maxItems: 4
                                      type: array
                                      x-kubernetes-list-type: atomic
                                    matchLabels:
                                      additionalProperties:
                                        maxLength: 63
                                        type: string
                                      description: matchLabels is a map of {key,value} pairs.
                                      maxProperties: 4
                                      type: object
                                      x-kubernetes-validations:
                                      - message: a key must have at most 317 characters
                                        rule: self.all(key, key.size() <= 317)
                                  type: object
                                matchLabelKeys:
                                  description: >-
                                    MatchLabelKeys is a set of pod label keys to select which pods will be taken
                                    into consideration.
                                  items:
                                    maxLength: 317
                                    type: string
                                  maxItems: 4
                                  type: array
                                  x-kubernetes-list-type: atomic
                                mismatchLabelKeys:
                                  description: >-
                                    MismatchLabelKeys is a set of pod label keys to select which pods will be taken
                                    into consideration.
                                  items:
                                    maxLength: 317
                                    type: string
                                  maxItems: 4
                                  type: array
                                  x-kubernetes-list-type: atomic
                                topologyKey:
                                  description: >-
                                    This pod should be co-located (affinity) or not co-located (anti-affinity) with
                                    the pods matching the labelSelector in the specified namespaces, where
                                    co-located is defined as running on a node whose value of the label with key topologyKey
                                    matches that of any node on which any of the selected pods is running.
                                  maxLength: 317
                                  type: string
                              required:
                              - topologyKey
                              type: object
                            maxItems: 4
                            type: array
                            x-kubernetes-list-type: atomic
                        type: object
                      podAntiAffinity:
                        description: Describes pod anti-affinity scheduling rules (e.g.
                        properties:
                          preferredDuringSchedulingIgnoredDuringExecution:
                            description: >-
                              The scheduler will prefer to schedule pods to nodes that satisfy the
                              anti-affinity expressions specified by this field, but it may choose a node that violates
                              one or more of the expressions.
                            items:
                              description: >-
                                The weights of all of the matched WeightedPodAffinityTerm fields are added
                                per-node to find the most preferred node(s)
                              properties:
                                podAffinityTerm:
                                  description: Required.
                                  properties:
                                    labelSelector:
                                      description: A label query over a set of resources, in this case pods.
                                      properties:
                                        matchExpressions:
                                          description: matchExpressions is a list of label selector requirements.
                                          items:
                                            description: >-
                                              A label selector requirement is a selector that contains values, a key, and an
                                              operator that relates the key and values.
                                            properties:
                                              key:
                                                description: key is the label key that the selector applies to.
                                                maxLength: 317
                                                type: string
                                              operator:
                                                description: operator represents a key's relationship to a set of values.
                                                maxLength: 317
                                                type: string
                                              values:
                                                description: values is an array of string values.
                                                items:
                                                  maxLength: 63
                                                  type: string
                                                maxItems: 16
                                                type: array
                                                x-kubernetes-list-type: atomic
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          maxItems: 4
                                          type: array
                                          x-kubernetes-list-type: atomic
                                        matchLabels:
                                          additionalProperties:
                                            maxLength: 63
                                            type: string
                                          description: matchLabels is a map of {key,value} pairs.
                                          maxProperties: 4
                                          type: object
                                          x-kubernetes-validations:
                                          - message: a key must have at most 317 characters
                                            rule: self.all(key, key.size() <= 317)
                                      type: object
                                    matchLabelKeys:
                                      description: >-
                                        MatchLabelKeys is a set of pod label keys to select which pods will be taken
                                        into consideration.
                                      items:
                                        maxLength: 317
                                        type: string
                                      maxItems: 4
                                      type: array
                                      x-kubernetes-list-type: atomic
                                    mismatchLabelKeys:
                                      description: >-
                                        MismatchLabelKeys is a set of pod label keys to select which pods will be taken
                                        into consideration.
                                      items:
                                        maxLength: 317
                                        type: string
                                      maxItems: 4
                                      type: array
                                      x-kubernetes-list-type: atomic
                                    topologyKey:
                                      description: >-
                                        This pod should be co-located (affinity) or not co-located (anti-affinity) with
                                        the pods matching the labelSelector in the specified namespaces, where
                                        co-located is defined as running on a node whose value of the label with key topologyKey
                                        matches that of any node on which any of the selected pods is running.
                                      maxLength: 317
                                      type: string
                                  required:
                                  - topologyKey
                                  type: object
                                weight:
                                  description: >-
                                    weight associated with matching the corresponding podAffinityTerm, in the range
                                    1-100.
                                  format: int32
                                  type: integer
                              required:
                              - podAffinityTerm
                              - weight
                              type: object
                            maxItems: 4
                            type: array
                            x-kubernetes-list-type: atomic
                          requiredDuringSchedulingIgnoredDuringExecution:
                            description: >-
                              If the anti-affinity requirements specified by this field are not met at
                              scheduling time, the pod will not be scheduled onto the node.
                            items:
                              description: >-
                                Defines a set of pods (namely those matching the labelSelector relative to the
                                given namespace(s)) that this pod should be co-located (affinity) or not
                                co-located (anti-affinity) with, where co-located is defined as running on a node whose
                                value of the label with key <topologyKey> matches that of any node on which a pod
                                of the set of pods is running
                              properties:
                                labelSelector:
                                  description: A label query over a set of resources, in this case pods.
                                  properties:
                                    matchExpressions:
                                      description: matchExpressions is a list of label selector requirements.
                                      items:
                                        description: >-
                                          A label selector requirement is a selector that contains values, a key, and an
                                          operator that relates the key and values.
                                        properties:
                                          key:
                                            description: key is the label key that the selector applies to.
                                            maxLength: 317
                                            type: string
                                          operator:
                                            description: operator represents a key's relationship to a set of values.
                                            maxLength: 317
                                            type: string
                                          values:
                                            description: values is an array of string values.
                                            items:
                                              maxLength: 63
                                              type: string
                                            maxItems: 16
                                            type: array
                                            x-kubernetes-list-type: atomic
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      maxItems: 4
                                      type: array
                                      x-kubernetes-list-type: atomic
                                    matchLabels:
                                      additionalProperties:
                                        maxLength: 63
                                        type: string
                                      description: matchLabels is a map of {key,value} pairs.
                                      maxProperties: 4
                                      type: object
                                      x-kubernetes-validations:
                                      - message: a key must have at most 317 characters
                                        rule: self.all(key, key.size() <= 317)
                                  type: object
                                matchLabelKeys:
                                  description: >-
                                    MatchLabelKeys is a set of pod label keys to select which pods will be taken
                                    into consideration.
                                  items:
                                    maxLength: 317
                                    type: string
                                  maxItems: 4
                                  type: array
                                  x-kubernetes-list-type: atomic
                                mismatchLabelKeys:
                                  description: >-
                                    MismatchLabelKeys is a set of pod label keys to select which pods will be taken
                                    into consideration.
                                  items:
                                    maxLength: 317
                                    type: string
                                  maxItems: 4
                                  type: array
                                  x-kubernetes-list-type: atomic
                                topologyKey:
                                  description: >-
                                    This pod should be co-located (affinity) or not co-located (anti-affinity) with
                                    the pods matching the labelSelector in the specified namespaces, where
                                    co-located is defined as running on a node whose value of the label with key topologyKey
                                    matches that of any node on which any of the selected pods is running.
                                  maxLength: 317
                                  type: string
                              required:
                              - topologyKey
                              type: object
                            maxItems: 4
                            type: array
                            x-kubernetes-list-type: atomic
                        type: object
                    type: object
                  annotations:
                    additionalProperties:
                      maxLength: 2048
                      type: string
                    description: >-
                      Additional annotations. Those of pyramid.dev, AppArmor and seccomp are refused.
                      Change any annotation for a rolling restart.
                    maxProperties: 16
                    type: object
                    x-kubernetes-validations:
                    - message: annotations of pyramid.dev, AppArmor and seccomp are not allowed here
                      rule: >-
                        self.all(key,
                        !key.matches('^(pyramid[.]dev|[^/]*security[.](alpha|beta)[.]kubernetes[.]io)/'))
                    - message: a key must have at most 317 characters
                      rule: self.all(key, key.size() <= 317)
                  env:
                    description: Additional environment variables, such as HTTPS_PROXY.
                    items:
                      description: An environment variable.
                      properties:
                        name:
                          description: >-
                            The name of the variable. Of the Writer's own variables, only PYRAMID_LOG is
                            allowed.
                          maxLength: 128
                          minLength: 1
                          pattern: ^[A-Za-z_][A-Za-z0-9_]*$
                          type: string
                          x-kubernetes-validations:
                          - message: >-
                              pod.env must not set AWS_ENDPOINT_URL, AWS_ENDPOINT_URL_S3 or a PYRAMID_
                              variable other than PYRAMID_LOG; use the fields of the Writer
                            rule: self == 'PYRAMID_LOG' || !self.matches('^(PYRAMID_|AWS_ENDPOINT_URL(_S3)?$)')
                        value:
                          description: The value of the variable.
                          maxLength: 2048
                          type: string
                        valueFrom:
                          description: The source of the value, which is read when the container starts.
                          properties:
                            secretKeyRef:
                              description: A key of a Secret in the Writer's namespace.
                              properties:
                                key:
                                  description: The key in the Secret.
                                  maxLength: 253
                                  minLength: 1
                                  pattern: ^[A-Za-z0-9._-]+$
                                  type: string
                                name:
                                  description: The name of the Secret.
                                  maxLength: 253
                                  minLength: 1
                                  pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                  type: string
                              required:
                              - key
                              - name
                              type: object
                          required:
                          - secretKeyRef
                          type: object
                      required:
                      - name
                      type: object
                      x-kubernetes-validations:
                      - message: a variable in pod.env cannot have both value and valueFrom
                        rule: "!has(self.value) || !has(self.valueFrom)"
                    maxItems: 16
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                  labels:
                    additionalProperties:
                      maxLength: 63
                      pattern: ^([A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?)?$
                      type: string
                    description: Additional labels. Those that the operator or Kubernetes sets are refused.
                    maxProperties: 16
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        pod.labels must not contain labels that Pyramid or Kubernetes sets, such as
                        app.kubernetes.io/name and pyramid.dev/writer
                      rule: >-
                        self.all(key,
                        !key.matches('^(pyramid[.]dev/|(statefulset|apps)[.]kubernetes[.]io/|(app[.]kubernetes[.]io/(name|instance|part-of|managed-by)|controller-revision-hash)$)'))
                    - message: a key must have at most 317 characters
                      rule: self.all(key, key.size() <= 317)
                  nodeSelector:
                    additionalProperties:
                      maxLength: 317
                      type: string
                    description: The labels that a node must have to run a replica.
                    maxProperties: 32
                    type: object
                    x-kubernetes-validations:
                    - message: a key must have at most 317 characters
                      rule: self.all(key, key.size() <= 317)
                  priorityClassName:
                    description: >-
                      The PriorityClass of the replica Pods. It must exist, and must not be a system
                      class.
                    maxLength: 253
                    minLength: 1
                    pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        pod.priorityClassName must not be a system class, which could preempt the
                        cluster's own Pods; create a PriorityClass
                      rule: "!self.startsWith('system-')"
                  securityContext:
                    description: >-
                      The user and groups of the Pods. Each field overrides that of the chart value
                      writer.podSecurityContext.
                    properties:
                      fsGroup:
                        description: The group that owns the volumes.
                        format: int32
                        minimum: 1
                        type: integer
                      runAsGroup:
                        description: The primary group ID of the process. Defaults to that of the image.
                        format: int32
                        minimum: 1
                        type: integer
                      runAsUser:
                        description: The user ID of the process. Defaults to that of the image.
                        format: int32
                        minimum: 1
                        type: integer
                      supplementalGroups:
                        description: Additional group IDs of the process.
                        items:
                          format: int32
                          minimum: 1
                          type: integer
                        maxItems: 16
                        type: array
                        x-kubernetes-list-type: atomic
                    type: object
                  serviceAccountAnnotations:
                    additionalProperties:
                      maxLength: 2048
                      type: string
                    description: >-
                      Annotations for the service account "NAME-writer", such as
                      eks.amazonaws.com/role-arn.
                    maxProperties: 16
                    type: object
                    x-kubernetes-validations:
                    - message: annotations of pyramid.dev, AppArmor and seccomp are not allowed here
                      rule: >-
                        self.all(key,
                        !key.matches('^(pyramid[.]dev|[^/]*security[.](alpha|beta)[.]kubernetes[.]io)/'))
                    - message: a key must have at most 317 characters
                      rule: self.all(key, key.size() <= 317)
                  serviceAccountName:
                    description: >-
                      An existing service account to use instead of "NAME-writer", which the operator
                      creates. It must have the label pyramid.dev/allow-writers=true, and must not be
                      the operator's.
                    maxLength: 253
                    minLength: 1
                    pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                    type: string
                  tolerations:
                    description: The tolerations of the replica Pods.
                    items:
                      description: >-
                        The pod this Toleration is attached to tolerates any taint that matches the
                        triple <key,value,effect> using the matching operator <operator>.
                      properties:
                        effect:
                          description: >-
                            Effect indicates the taint effect to match. Empty means match all taint
                            effects. When specified, allowed values are NoSchedule, PreferNoSchedule and NoExecute.
                          maxLength: 317
                          type: string
                        key:
                          description: >-
                            Key is the taint key that the toleration applies to. Empty means match all
                            taint keys. If the key is empty, operator must be Exists; this combination means to
                            match all values and all keys.
                          maxLength: 317
                          type: string
                        operator:
                          description: >-
                            Operator represents a key's relationship to the value. Valid operators are
                            Exists and Equal. Defaults to Equal. Exists is equivalent to wildcard for value, so
                            that a pod can tolerate all taints of a particular category.
                          maxLength: 317
                          type: string
                        tolerationSeconds:
                          description: >-
                            TolerationSeconds represents the period of time the toleration (which must be
                            of effect NoExecute, otherwise this field is ignored) tolerates the taint. By
                            default, it is not set, which means tolerate the taint forever (do not evict). Zero
                            and negative values will be treated as 0 (evict immediately) by the system.
                          format: int64
                          type: integer
                        value:
                          description: >-
                            Value is the taint value the toleration matches to. If the operator is Exists,
                            the value should be empty, otherwise just a regular string.
                          maxLength: 317
                          type: string
                      type: object
                    maxItems: 32
                    type: array
                    x-kubernetes-list-type: atomic
                  topologySpreadConstraints:
                    description: >-
                      Replaces the default constraints, which spread replicas over zones and nodes
                      where possible. A constraint without a labelSelector selects the Writer's Pods.
                    items:
                      description: >-
                        TopologySpreadConstraint specifies how to spread matching pods among the given
                        topology.
                      properties:
                        labelSelector:
                          description: LabelSelector is used to find matching pods.
                          properties:
                            matchExpressions:
                              description: matchExpressions is a list of label selector requirements.
                              items:
                                description: >-
                                  A label selector requirement is a selector that contains values, a key, and an
                                  operator that relates the key and values.
                                properties:
                                  key:
                                    description: key is the label key that the selector applies to.
                                    maxLength: 317
                                    type: string
                                  operator:
                                    description: operator represents a key's relationship to a set of values.
                                    maxLength: 317
                                    type: string
                                  values:
                                    description: values is an array of string values.
                                    items:
                                      maxLength: 63
                                      type: string
                                    maxItems: 16
                                    type: array
                                    x-kubernetes-list-type: atomic
                                required:
                                - key
                                - operator
                                type: object
                              maxItems: 4
                              type: array
                              x-kubernetes-list-type: atomic
                            matchLabels:
                              additionalProperties:
                                maxLength: 63
                                type: string
                              description: matchLabels is a map of {key,value} pairs.
                              maxProperties: 4
                              type: object
                              x-kubernetes-validations:
                              - message: a key must have at most 317 characters
                                rule: self.all(key, key.size() <= 317)
                          type: object
                        matchLabelKeys:
                          description: >-
                            MatchLabelKeys is a set of pod label keys to select the pods over which
                            spreading will be calculated.
                          items:
                            maxLength: 317
                            type: string
                          maxItems: 4
                          type: array
                          x-kubernetes-list-type: atomic
                        maxSkew:
                          description: MaxSkew describes the degree to which pods may be unevenly distributed.
                          format: int32
                          type: integer
                        minDomains:
                          description: MinDomains indicates a minimum number of eligible domains.
                          format: int32
                          type: integer
                        nodeAffinityPolicy:
                          description: >-
                            NodeAffinityPolicy indicates how we will treat Pod's nodeAffinity/nodeSelector
                            when calculating pod topology spread skew.
                          maxLength: 317
                          type: string
                        nodeTaintsPolicy:
                          description: >-
                            NodeTaintsPolicy indicates how we will treat node taints when calculating pod
                            topology spread skew.
                          maxLength: 317
                          type: string
                        topologyKey:
                          description: TopologyKey is the key of node labels.
                          maxLength: 317
                          type: string
                        whenUnsatisfiable:
                          description: >-
                            WhenUnsatisfiable indicates how to deal with a pod if it doesn't satisfy the
                            spread constraint.
                          maxLength: 317
                          type: string
                      required:
                      - maxSkew
                      - topologyKey
                      - whenUnsatisfiable
                      type: object
                    maxItems: 4
                    type: array
                    x-kubernetes-list-type: atomic
                type: object
                x-kubernetes-validations:
                - message: >-
                    pod.serviceAccountAnnotations cannot be combined with pod.serviceAccountName;
                    annotate that service account yourself
                  rule: "!has(self.serviceAccountName) || !has(self.serviceAccountAnnotations)"
              quotas:
                description: >-
                  Limits what each namespace may use. Without quotas, there is no rate, and a
                  namespace may use 75% of what the others leave of each shared pool. A change
                  restarts the replicas, one at a time.
                properties:
                  default:
                    description: The limits of each namespace.
                    properties:
                      bytesPerSecond:
                        description: >-
                          The size of the records that all Pods of the namespace may append per second,
                          as a whole number with the unit Ki, Mi or Gi. Faster producers wait. Defaults to
                          no limit.
                        maxLength: 8
                        minLength: 3
                        pattern: ^[1-9][0-9]*[KMG]i$
                        type: string
                      sharePercent:
                        description: "The percentage of each shared pool that the namespace may use: connections, calls, reads, responses, appends in flight, metadata, and the end of a filling log. Defaults to 75."
                        format: int32
                        maximum: 90
                        minimum: 1
                        type: integer
                    type: object
                  namespaces:
                    description: The exceptions. A limit that an exception does not set has its default.
                    items:
                      description: The limits of one namespace.
                      properties:
                        bytesPerSecond:
                          description: >-
                            The size of the records that all Pods of the namespace may append per second,
                            as a whole number with the unit Ki, Mi or Gi. Faster producers wait. Defaults to
                            no limit.
                          maxLength: 8
                          minLength: 3
                          pattern: ^[1-9][0-9]*[KMG]i$
                          type: string
                        name:
                          description: The name of the namespace.
                          maxLength: 63
                          minLength: 1
                          pattern: ^[a-z0-9]([a-z0-9-]*[a-z0-9])?$
                          type: string
                        sharePercent:
                          description: "The percentage of each shared pool that the namespace may use: connections, calls, reads, responses, appends in flight, metadata, and the end of a filling log. Defaults to 75."
                          format: int32
                          maximum: 90
                          minimum: 1
                          type: integer
                      required:
                      - name
                      type: object
                    maxItems: 256
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                type: object
              replicas:
                default: 3
                description: "The number of replicas that store the log: 1, 3 or 5. With 3, appends continue while one replica is down, and with 5 while two are. It can be changed while the Writer serves."
                format: int32
                type: integer
                x-kubernetes-validations:
                - message: replicas must be 1, 3 or 5
                  rule: self in [1, 3, 5]
              resources:
                description: >-
                  The compute resources of each replica. Defaults to requests of 250m CPU and
                  512Mi memory, and a memory limit of 1Gi. The memory limit must be at least 192Mi and
                  determines the size of the Writer's caches.
                properties:
                  limits:
                    additionalProperties:
                      anyOf:
                      - {}
                      - {}
                      maxLength: 32
                      pattern: ^([0-9]+(\.[0-9]*)?|\.[0-9]+)(([KMGTPE]i)|[numkMGTPE]|([eE][+-]?[0-9]+))?$
                      x-kubernetes-int-or-string: true
                    description: The maximum amount of each resource that a replica may use.
                    maxProperties: 16
                    type: object
                    x-kubernetes-validations:
                    - message: a key must have at most 317 characters
                      rule: self.all(key, key.size() <= 317)
                  requests:
                    additionalProperties:
                      anyOf:
                      - {}
                      - {}
                      maxLength: 32
                      pattern: ^([0-9]+(\.[0-9]*)?|\.[0-9]+)(([KMGTPE]i)|[numkMGTPE]|([eE][+-]?[0-9]+))?$
                      x-kubernetes-int-or-string: true
                    description: The minimum amount of each resource that a replica requires.
                    maxProperties: 16
                    type: object
                    x-kubernetes-validations:
                    - message: a key must have at most 317 characters
                      rule: self.all(key, key.size() <= 317)
                type: object
                x-kubernetes-validations:
                - message: resources.requests.memory must not exceed resources.limits.memory
                  rule: "!has(self.requests) || !has(self.limits) || !('memory' in self.requests) || !('memory' in self.limits) || quantity(string(self.requests['memory'])).compareTo(quantity(string(self.limits['memory']))) <= 0"
                - message: resources.requests.cpu must not exceed resources.limits.cpu
                  rule: "!has(self.requests) || !has(self.limits) || !('cpu' in self.requests) || !('cpu' in self.limits) || quantity(string(self.requests['cpu'])).compareTo(quantity(string(self.limits['cpu']))) <= 0"
              storage:
                default:
                  deletionPolicy: Retain
                  size: 10Gi
                description: >-
                  Configures the volume of each replica, which stores records until they are
                  shipped to the bucket.
                properties:
                  deletionPolicy:
                    default: Retain
                    description: >-
                      Determines what happens to the volumes when the Writer is deleted. Retain keeps
                      them, and a new Writer with the same name adopts them. Delete removes them once
                      no Stream is bound to the Writer.
                    enum:
                    - Retain
                    - Delete
                    type: string
                  size:
                    default: 10Gi
                    description: >-
                      The size of each volume, from 1Gi to 64Ti. It can be increased if the
                      StorageClass allows expansion. After a decrease, existing volumes keep their size.
                    maxLength: 32
                    minLength: 1
                    type: string
                    x-kubernetes-validations:
                    - message: storage.size must be a quantity of at least 1Gi
                      rule: isQuantity(self) && quantity(self).compareTo(quantity('1Gi')) >= 0
                    - message: storage.size must be at most 64Ti
                      rule: "!isQuantity(self) || quantity(self).compareTo(quantity('64Ti')) <= 0"
                  storageClassName:
                    description: >-
                      The StorageClass of the volumes. Defaults to the cluster's default class.
                      Naming another class replaces the volumes one at a time, which needs at least 3
                      replicas. Volumes store records unencrypted, so choose an encrypting class if you need
                      encryption at rest.
                    maxLength: 253
                    minLength: 1
                    pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                    type: string
                type: object
            required:
            - objectStore
            type: object
          status:
            default:
              conditions:
              - lastTransitionTime: "1970-01-01T00:00:00Z"
                message: Waiting for the operator
                reason: Pending
                status: Unknown
                type: Ready
            description: The observed state of the Writer.
            properties:
              clusterID:
                description: >-
                  The identity of the Writer's data, as 32 hexadecimal digits. It never changes
                  once the Writer has been bootstrapped or recovered.
                type: string
              conditions:
                description: >-
                  The current conditions of the Writer. Known types are Ready, Degraded,
                  Progressing, StorageReady, ObjectStoreReady, ReplicasSpread, KeyBackedUp, NearPodLimit,
                  Drained, Paused, Deleting and Stalled.
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              drainToken:
                description: "The token with which a recovery checks a planned move: append \",drain=\" and this value to the annotation pyramid.dev/recover of the new Writer. Unset until the drain is archived."
                type: string
              epoch:
                description: >-
                  The epoch of the log, which names its history. Each recovery starts a new one.
                  Unset until the Writer has been bootstrapped.
                format: int64
                type: integer
              featureLevel:
                description: The feature level, which selects the formats that the replicas write.
                format: int64
                type: integer
              featureLevelRaiseTime:
                description: >-
                  When the operator will raise the feature level. The previous image can be
                  restored until then. Unset if the replicas support no higher level.
                format: date-time
                type: string
              keys:
                description: The 16 newest keys, oldest first. Empty without a leader.
                items:
                  description: A key-encryption key.
                  properties:
                    active:
                      description: Whether the key protects new records.
                      type: boolean
                    id:
                      description: The number of the key in the Secret.
                      type: string
                    message:
                      description: Why the newest key is not active yet.
                      type: string
                    neededUntilTime:
                      description: When a retired key should be unused, to within five minutes.
                      format: date-time
                      type: string
                    streamCount:
                      description: The number of streams whose key it wraps.
                      format: int64
                      type: integer
                    unused:
                      description: Whether the key is retired, and no object in the bucket needs it.
                      type: boolean
                  required:
                  - active
                  - id
                  - streamCount
                  - unused
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-type: atomic
              leader:
                description: The name of the Pod that currently accepts appends.
                type: string
              members:
                description: >-
                  The members of the Raft cluster. Empty until the Writer has first reached its
                  number of replicas. While a volume is being replaced, its old and its new member
                  have the same name.
                items:
                  description: A member of the Raft cluster.
                  properties:
                    id:
                      description: The member's decimal node ID, which is never reused.
                      type: string
                    image:
                      description: The container image of the Pod.
                      type: string
                    lagEntries:
                      description: >-
                        The number of committed log entries that the member lacks, rounded down to one
                        significant digit. Unset if it is unknown.
                      format: int64
                      type: integer
                    message:
                      description: Why the member is not healthy. Unset if it is.
                      type: string
                    name:
                      description: The name of the member's Pod.
                      type: string
                    nodeName:
                      description: The node on which the Pod runs.
                      type: string
                    role:
                      default: Follower
                      description: >-
                        Leader, Follower or Learner. A learner is catching up and does not vote yet. A
                        later version may add roles.
                      type: string
                    volumeUID:
                      description: The UID of the PersistentVolumeClaim that holds the member's data.
                      type: string
                  required:
                  - id
                  - name
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-map-keys:
                - name
                - id
                x-kubernetes-list-type: map
              observedGeneration:
                description: The generation of the spec that this status describes.
                format: int64
                type: integer
              observedSettings:
                description: >-
                  The chart values that this status describes, as the annotation
                  "checksum/settings" of the operator's Pods. An upgrade can change them without a new generation.
                type: string
              outage:
                description: The current period without a leader.
                properties:
                  recoveryError:
                    description: Why the last recovery from the bucket failed.
                    type: string
                  startTime:
                    description: When the operator first found no leader.
                    format: date-time
                    type: string
                  token:
                    description: >-
                      The value that approves a way out in the annotations pyramid.dev/recover,
                      pyramid.dev/continue-from and pyramid.dev/start-empty. It changes after each use.
                    type: string
                required:
                - startTime
                - token
                type: object
              readyReplicas:
                description: The number of healthy replicas, which vote and acknowledge appends.
                format: int32
                type: integer
              recovery:
                description: >-
                  The result of the most recent recovery, from the bucket or from a surviving
                  replica.
                properties:
                  endedAtDrain:
                    default: false
                    description: >-
                      Whether a recovery from the bucket has ended at a drain. Otherwise, the old
                      Writer may have acknowledged later appends, which are lost.
                    type: boolean
                  streamCount:
                    description: The number of recovered streams.
                    format: int32
                    type: integer
                  streams:
                    description: "Up to 100 recovered streams: those with data loss first, then by name. The Writer's log lists all of them."
                    items:
                      description: A recovered stream.
                      properties:
                        loss:
                          description: A description of the known data loss. Unset if there is none.
                          type: string
                        name:
                          description: >-
                            The name of the stream, as "NAMESPACE/NAME", or "*" for a loss that concerns
                            all streams.
                          type: string
                        newestTime:
                          description: >-
                            The time of the newest recovered record. Later records were not archived and
                            are lost.
                          format: date-time
                          type: string
                        nextOffset:
                          description: The offset after the newest recovered record.
                          format: int64
                          type: integer
                      required:
                      - name
                      - nextOffset
                      type: object
                    maxItems: 100
                    type: array
                    x-kubernetes-list-type: atomic
                required:
                - streamCount
                type: object
              recoveryPointTime:
                description: >-
                  All records appended before this time are archived in the bucket. Later records
                  would be lost with the volumes. Unset unless the archive is over a minute late.
                format: date-time
                type: string
              recoveryWindowToken:
                description: The value for the annotation pyramid.dev/end-recovery-window. It works once.
                type: string
              replicas:
                description: The number of existing replicas.
                format: int32
                type: integer
              selector:
                description: The label selector of the Pods, used by the scale subresource.
                type: string
              streamCount:
                description: The number of Streams bound to the Writer.
                format: int32
                type: integer
              tenants:
                description: >-
                  The namespaces that use about half of their share of the connections, calls,
                  attachments, reads, metadata or WAL, or more. Empty without a leader.
                items:
                  description: How much of its share of one pool a namespace uses.
                  properties:
                    name:
                      description: The namespace.
                      type: string
                    pool:
                      description: "The pool: connections, calls, attachments, reads, metadata or wal."
                      type: string
                    usedPercent:
                      description: The part of the share that is in use, to within 10 percentage points.
                      format: int64
                      type: integer
                  required:
                  - name
                  - pool
                  - usedPercent
                  type: object
                maxItems: 16
                type: array
                x-kubernetes-list-type: atomic
            type: object
        required:
        - spec
        type: object
    served: true
    storage: true
    subresources:
      scale:
        labelSelectorPath: .status.selector
        specReplicasPath: .spec.replicas
        statusReplicasPath: .status.replicas
      status: {}
