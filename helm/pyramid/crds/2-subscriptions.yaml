---
# Generated from the Rust types by `cargo run --bin crdgen`. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: subscriptions.pyramid.dev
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
    kind: Subscription
    plural: subscriptions
    shortNames:
    - psub
    singular: subscription
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: Whether records are delivered to all Pods or to one
      jsonPath: .spec.delivery.mode
      name: Mode
      type: string
    - description: The number of selected Streams
      jsonPath: .status.streamCount
      name: Streams
      type: integer
    - description: The number of records that the application has not accepted yet
      jsonPath: .status.lagRecords
      name: Lag
      type: integer
    - description: The age of the oldest record that the application has not accepted yet
      jsonPath: .status.lagSeconds
      name: Lag-Seconds
      type: integer
    - description: Delivering, Idle, or the reason why the application receives nothing
      jsonPath: .status.conditions[?(@.type=='Delivering')].reason
      name: Delivering
      type: string
    - jsonPath: .status.conditions[?(@.type=='CaughtUp')].status
      name: Caught-Up
      type: string
    - description: The number of Pods with a connected pusher
      jsonPath: .status.pusherCount
      name: Pushers
      type: integer
    - description: A Pod whose handler has not passed its probe, which blocks a rollout
      jsonPath: .status.unreadyPod
      name: Unready-Pod
      type: string
    - jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=='Ready')].reason
      name: Reason
      priority: 1
      type: string
    - description: The number of rejected records that have been parked
      jsonPath: .status.parkedRecords
      name: Parked
      priority: 1
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1
    schema:
      openAPIV3Schema:
        description: >-
          A Subscription delivers the records of one or more Streams to an application.
          Add its name to the pyramid.dev/subscriptions annotation of the application's Pod
          template. The operator then injects a pusher sidecar that calls the application
          with the records in order.
        properties:
          metadata:
            properties:
              name:
                maxLength: 63
                type: string
            type: object
          spec:
            description: The desired state of the Subscription.
            properties:
              delivery:
                default:
                  guarantee: ExactlyOnce
                  mode: Broadcast
                  pushTimeoutSeconds: 30
                  shards: 1
                description: Configures how records are delivered to Pods.
                properties:
                  archivedOnly:
                    description: >-
                      Delivers a record only once it is archived in the object store, so that a
                      recovery from that bucket never halts the Subscription. This adds about one archive
                      interval of latency, and delivery waits while the store is down. A recovery still
                      loses acknowledged appends that were not archived, unless an outbox, a relay or an
                      import resends them.
                    type: boolean
                  batch:
                    description: >-
                      With AtLeastOnce, posts many records in one request, as JSON lines. A request
                      has the records that are there, and never waits for more. A crash can repeat one
                      request per shard.
                    type: boolean
                  guarantee:
                    default: ExactlyOnce
                    description: >-
                      With ExactlyOnce, the application stores its position in its own database. With
                      AtLeastOnce, Pyramid stores it, and posts each record as a CloudEvent, which a
                      status of 2xx acknowledges. AtLeastOnce needs the mode Exclusive and
                      target.protocol HTTP. Immutable.
                    enum:
                    - ExactlyOnce
                    - AtLeastOnce
                    type: string
                    x-kubernetes-validations:
                    - message: delivery.guarantee is immutable
                      rule: self == oldSelf
                  maxConcurrency:
                    description: >-
                      The maximum number of requests that this Subscription has open at one Pod,
                      besides probes. Set it to the number of the application's workers. Waiting for a turn
                      is no timeout. Defaults to 64.
                    format: int32
                    maximum: 64
                    minimum: 1
                    type: integer
                  maxPushBytes:
                    description: >-
                      The maximum size of the records in one push, in bytes, without the overhead of
                      JSON. A larger record is pushed alone. Defaults to 3 MiB for GRPC and 1 MiB for
                      HTTP.
                    format: int32
                    maximum: 3145728
                    minimum: 1
                    type: integer
                  maxPushRecords:
                    description: >-
                      The maximum number of records in one push. A push over HTTP never has more than
                      4096. With AtLeastOnce, it is the number of records per shard that a crash can
                      repeat, which is at most 100 without delivery.batch.
                    format: int32
                    maximum: 1000000
                    minimum: 1
                    type: integer
                  mode:
                    default: Broadcast
                    description: >-
                      Broadcast delivers every record to every Pod. Use it when each Pod has its own
                      database; it is also safe with a shared one. Exclusive delivers each Stream, or
                      each of its shards, to one Pod at a time while the others stand by. Immutable.
                    enum:
                    - Broadcast
                    - Exclusive
                    type: string
                    x-kubernetes-validations:
                    - message: delivery.mode is immutable
                      rule: self == oldSelf
                  pushTimeoutSeconds:
                    default: 30
                    description: >-
                      How long the application may take to handle one push, in seconds. After a
                      timeout, the next push has half as many records. For a single record the timeout grows
                      instead, up to 5 minutes. With AtLeastOnce, it applies to each request.
                    format: int32
                    maximum: 3600
                    minimum: 1
                    type: integer
                  shards:
                    default: 1
                    description: >-
                      Divides the records of each Stream by key into this many shards, which are
                      delivered in parallel, each in order. One of 1, 2, 4, 8, 16, 32 and 64. It can be
                      raised at any time, but never lowered. Multiplied by the number of Streams, it must
                      be at most 1024.
                    format: int32
                    type: integer
                    x-kubernetes-validations:
                    - message: delivery.shards must be 1, 2, 4, 8, 16, 32 or 64
                      rule: self in [1, 2, 4, 8, 16, 32, 64]
                    - message: delivery.shards cannot be lowered; run fewer Pods
                      rule: self >= oldSelf
                type: object
              onReject:
                description: >-
                  Copies a record that the application rejects to another Stream, and continues
                  after it. By default, a rejected record halts its Stream.
                properties:
                  afterSeconds:
                    description: >-
                      With AtLeastOnce, a record is also parked once the endpoint has failed on it
                      for this many seconds. Timeouts, broken connections, a Retry-After and the statuses
                      401, 403, 408, 429, 502, 503 and 504 never count. After maxInARow, the record is
                      retried instead. By default, only the status 422 parks a record.
                    format: int32
                    maximum: 604800
                    minimum: 1
                    type: integer
                  maxInARow:
                    default: 10
                    description: >-
                      A rejected record halts its Stream if this many records were parked since the
                      application last accepted one. Each shard counts, and halts, separately.
                    format: int32
                    maximum: 1000
                    minimum: 1
                    type: integer
                  parkTo:
                    description: >-
                      The Stream that receives the copies. It must be in the namespace and the Writer
                      of the record's Stream, must allow the Pods to append, and must have no reader
                      that the record's Stream does not allow. Otherwise a rejected record halts its
                      Stream.
                    properties:
                      name:
                        description: The name of the Stream.
                        maxLength: 63
                        minLength: 1
                        pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                        type: string
                      namespace:
                        default: ""
                        description: >-
                          The namespace of the Stream. Defaults to the Subscription's namespace. A Stream
                          in another namespace must list the Subscription's service accounts in
                          spec.readers.
                        maxLength: 63
                        pattern: ^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$
                        type: string
                    required:
                    - name
                    type: object
                required:
                - parkTo
                type: object
              serviceAccounts:
                description: >-
                  The service accounts in this namespace whose Pods may use the Subscription.
                  Defaults to all. A Stream that sets spec.readers must list each of them.
                items:
                  maxLength: 253
                  minLength: 1
                  pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                  type: string
                maxItems: 16
                minItems: 1
                type: array
                x-kubernetes-list-type: set
              skips:
                description: >-
                  Up to 100 records, or ranges of them, that are never delivered. The command
                  pyramid sub skip adds an entry, and pyramid sub unskip removes one. An entry for a
                  Stream that is not selected has no effect. All keys together have at most 32 KiB.
                items:
                  description: >-
                    A record, or a range of records, that is never delivered. After a recovery, the
                    same offset can hold another record, so the stream id and the epoch are required
                    too.
                  properties:
                    epoch:
                      description: The epoch of the application's position, as in status.streams.
                      format: int64
                      maximum: 9007199254740991
                      minimum: 0
                      type: integer
                    key:
                      default: ""
                      description: "If not empty, only the records with this key are skipped. It is percent-encoded: write % as %25, a backslash as %5C, and any byte as in %00%C8. It has at most 2048 bytes after decoding."
                      maxLength: 6144
                      pattern: ^([^%\\]|%[0-9A-Fa-f]{2})*$
                      type: string
                      x-kubernetes-validations:
                      - message: the key of a skip must have at most 2048 bytes
                        rule: size(bytes(self)) - 2 * (size(self.split('%')) - 1) <= 2048
                    namespace:
                      description: The namespace of the Stream. Defaults to the Subscription's namespace.
                      maxLength: 63
                      pattern: ^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$
                      type: string
                    offset:
                      description: The offset of the first record.
                      format: int64
                      minimum: 0
                      type: integer
                    park:
                      description: If true, each record is first copied to the Stream in onReject.parkTo.
                      type: boolean
                    reason:
                      description: Why the record is skipped, in at most 256 bytes.
                      maxLength: 256
                      minLength: 1
                      type: string
                      x-kubernetes-validations:
                      - message: the reason of a skip must have at most 256 bytes
                        rule: size(bytes(self)) <= 256
                    resumeAt:
                      description: >-
                        If set, the entry names no record. Instead, an application that is halted at
                        this entry's position, because the Stream does not contain it, continues at
                        resumeAt. The command pyramid sub move adds such an entry, and removes it once the
                        Stream is delivered again. The entry applies once, in the Pods that are running when
                        it is added or its reason is changed.
                      properties:
                        epoch:
                          description: The current epoch of the stream.
                          format: int64
                          maximum: 9007199254740991
                          minimum: 0
                          type: integer
                        offset:
                          description: The offset of the next record to deliver.
                          format: int64
                          minimum: 0
                          type: integer
                        streamID:
                          description: The current id of the stream.
                          format: int64
                          maximum: 9007199254740991
                          minimum: 1
                          type: integer
                      required:
                      - epoch
                      - offset
                      - streamID
                      type: object
                    stream:
                      description: The name of the Stream.
                      maxLength: 63
                      minLength: 1
                      pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                      type: string
                    streamID:
                      description: The stream id of the application's position, as in status.streams.
                      format: int64
                      maximum: 9007199254740991
                      minimum: 1
                      type: integer
                    toOffset:
                      description: >-
                        The offset after the last record. By default, only one record is skipped.
                        Offsets beyond the end of the Stream skip records that are appended later. With
                        resumeAt, every shard that is halted from offset up to this one, exclusive, is moved.
                      format: int64
                      minimum: 1
                      type: integer
                  required:
                  - epoch
                  - offset
                  - reason
                  - stream
                  - streamID
                  type: object
                  x-kubernetes-validations:
                  - message: toOffset must be greater than offset
                    rule: "!has(self.toOffset) || self.toOffset > self.offset"
                  - message: key cannot be combined with resumeAt
                    rule: "!has(self.resumeAt) || !has(self.key) || self.key == ''"
                maxItems: 101
                type: array
                x-kubernetes-list-map-keys:
                - streamID
                - epoch
                - offset
                - key
                x-kubernetes-list-type: map
                x-kubernetes-validations:
                - message: >-
                    a Subscription has at most 100 skips; remove one that is no longer needed with
                    pyramid sub unskip
                  rule: self.size() <= 100
                - message: >-
                    the keys of all skips must have at most 32 KiB together; remove a skip that is
                    no longer needed with pyramid sub unskip
                  rule: self.map(skip, size(bytes(skip.key))).sum() <= 32768
              startFrom:
                default:
                  position: Earliest
                description: >-
                  Where delivery starts in a Stream for which the application has no stored
                  offset. With AtLeastOnce, a Subscription that is recreated within 7 days continues
                  instead. Immutable.
                properties:
                  position:
                    default: Earliest
                    description: >-
                      Earliest starts at the oldest retained record. Latest starts where the Stream
                      ended when this Subscription first listed it, however late the first Pod comes,
                      and at offset 0 in a Stream that is created once this spec is Ready. In Broadcast
                      mode, each Pod's database instead starts where the Stream ends when that Pod first
                      runs. With delivery.archivedOnly, the end is that of the archived records.
                    enum:
                    - Earliest
                    - Latest
                    type: string
                type: object
                x-kubernetes-validations:
                - message: startFrom is immutable
                  rule: self == oldSelf
              state:
                default: Active
                description: >-
                  Active or Paused. While the Subscription is paused, pushers stay connected but
                  deliver no records.
                enum:
                - Active
                - Paused
                type: string
              streamSelector:
                description: >-
                  Selects Streams in the Subscription's namespace by label, including Streams
                  that are created later. It never selects the Stream in onReject.parkTo.
                properties:
                  matchExpressions:
                    description: >-
                      matchExpressions is a list of label selector requirements. The requirements are
                      ANDed.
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
                          description: >-
                            operator represents a key's relationship to a set of values. Valid operators
                            are In, NotIn, Exists and DoesNotExist.
                          enum:
                          - In
                          - NotIn
                          - Exists
                          - DoesNotExist
                          type: string
                        values:
                          description: >-
                            values is an array of string values. If the operator is In or NotIn, the values
                            array must be non-empty. If the operator is Exists or DoesNotExist, the values
                            array must be empty. This array is replaced during a strategic merge patch.
                          items:
                            maxLength: 63
                            type: string
                          maxItems: 64
                          type: array
                      required:
                      - key
                      - operator
                      type: object
                    maxItems: 16
                    type: array
                  matchLabels:
                    additionalProperties:
                      maxLength: 63
                      type: string
                    description: >-
                      matchLabels is a map of {key,value} pairs. A single {key,value} in the
                      matchLabels map is equivalent to an element of matchExpressions, whose key field is
                      "key", the operator is "In", and the values array contains only "value". The
                      requirements are ANDed.
                    maxProperties: 16
                    type: object
                    x-kubernetes-validations:
                    - message: a key must have at most 317 characters
                      rule: self.all(key, key.size() <= 317)
                type: object
              streams:
                description: >-
                  Selects between 1 and 64 Streams by name. All Streams of a Subscription must be
                  bound to the same Writer.
                items:
                  description: A reference to a Stream.
                  properties:
                    name:
                      description: The name of the Stream.
                      maxLength: 63
                      minLength: 1
                      pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                      type: string
                    namespace:
                      default: ""
                      description: >-
                        The namespace of the Stream. Defaults to the Subscription's namespace. A Stream
                        in another namespace must list the Subscription's service accounts in
                        spec.readers.
                      maxLength: 63
                      pattern: ^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$
                      type: string
                  required:
                  - name
                  type: object
                maxItems: 64
                minItems: 1
                type: array
                x-kubernetes-list-map-keys:
                - name
                - namespace
                x-kubernetes-list-type: map
              target:
                default:
                  port: 50051
                  protocol: GRPC
                description: The application endpoint to which records are pushed.
                properties:
                  healthPath:
                    description: >-
                      With AtLeastOnce, the path on this port that is probed with GET. A status from
                      200 to 399 means that the endpoint works. Defaults to the httpGet probe of its
                      container. Without either, an open port counts as working.
                    maxLength: 128
                    minLength: 1
                    pattern: ^/[A-Za-z0-9/._~-]*$
                    type: string
                  path:
                    description: The path of the HTTP handler, which may have a query. Defaults to /.
                    maxLength: 512
                    minLength: 1
                    pattern: ^/[A-Za-z0-9/._~-]*([?][A-Za-z0-9/._~%&=+-]+)?$
                    type: string
                  port:
                    default: 50051
                    description: The port on which the application listens on the Pod's loopback address.
                    format: int32
                    maximum: 65535
                    minimum: 1
                    type: integer
                    x-kubernetes-validations:
                    - message: ports 7410 and 7411 are reserved for the pusher
                      rule: self != 7410 && self != 7411
                  protocol:
                    default: GRPC
                    description: >-
                      GRPC calls the service pyramid.v1.Consumer, and HTTP posts JSON, or CloudEvents
                      with AtLeastOnce. Use a port that listens only on loopback, because anyone who
                      reaches the handler can forge records.
                    enum:
                    - GRPC
                    - HTTP
                    type: string
                type: object
                x-kubernetes-validations:
                - message: target.path needs target.protocol HTTP
                  rule: "!has(self.path) || self.protocol == 'HTTP'"
            type: object
            x-kubernetes-validations:
            - message: at least one of streams and streamSelector must be set
              rule: has(self.streams) || has(self.streamSelector)
            - message: onReject.parkTo must not be one of streams; park in a separate Stream
              rule: "!has(self.onReject) || !has(self.streams) || !self.streams.exists(s, s.name == self.onReject.parkTo.name && s.__namespace__ == self.onReject.parkTo.__namespace__)"
            - message: the number of streams times delivery.shards must be at most 1024
              rule: "!has(self.streams) || self.streams.size() * self.delivery.shards <= 1024"
            - message: >-
                target.healthPath needs delivery.guarantee AtLeastOnce; other handlers are
                probed with a push
              rule: "!has(self.target.healthPath) || self.delivery.guarantee == 'AtLeastOnce'"
            - message: >-
                onReject.afterSeconds needs delivery.guarantee AtLeastOnce; other handlers
                reject records themselves
              rule: "!has(self.onReject) || !has(self.onReject.afterSeconds) || self.delivery.guarantee == 'AtLeastOnce'"
            - message: >-
                delivery.batch needs delivery.guarantee AtLeastOnce; other handlers always get
                batches
              rule: "!has(self.delivery.batch) || !self.delivery.batch || self.delivery.guarantee == 'AtLeastOnce'"
            - message: >-
                delivery.guarantee AtLeastOnce needs delivery.mode Exclusive and
                target.protocol HTTP
              rule: >-
                self.delivery.guarantee != 'AtLeastOnce' || (self.delivery.mode == 'Exclusive'
                && self.target.protocol == 'HTTP')
          status:
            default:
              conditions:
              - lastTransitionTime: "1970-01-01T00:00:00Z"
                message: Waiting for the operator
                reason: Pending
                status: Unknown
                type: Ready
            description: The observed state of the Subscription.
            properties:
              appendError:
                description: A Pod whose appends are failing, and why.
                type: string
              conditions:
                description: >-
                  The current conditions of the Subscription. Known types are Ready,
                  ResolvedRefs, Programmed, Delivering, CaughtUp, ParkingReady and Stalled.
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
              divergences:
                description: >-
                  Up to 64 Streams in which the application has applied records that a recovery
                  has lost. The command pyramid sub halted lists and moves them.
                items:
                  description: >-
                    The positions of one epoch that a Stream does not contain, of all shards and
                    Pods together.
                  properties:
                    acceptedOffset:
                      description: The offset of the furthest position.
                      format: int64
                      type: integer
                    epoch:
                      description: The epoch of the positions.
                      format: int64
                      type: integer
                    name:
                      description: The name of the Stream.
                      type: string
                    namespace:
                      description: The namespace of the Stream.
                      type: string
                    resumeEpoch:
                      description: >-
                        The current epoch, in which the application can continue at safeOffset. Absent
                        if that offset is unknown or trimmed.
                      format: int64
                      type: integer
                    safeOffset:
                      description: >-
                        The offset of the first record that was applied and then lost. Absent if it is
                        unknown, because the Writer does not descend from that epoch.
                      format: int64
                      type: integer
                    streamID:
                      description: The stream id of the positions.
                      format: int64
                      type: integer
                  required:
                  - acceptedOffset
                  - epoch
                  - name
                  - namespace
                  - streamID
                  type: object
                maxItems: 64
                type: array
                x-kubernetes-list-type: atomic
              divergencesOmitted:
                description: The number of entries that did not fit in divergences. Absent if all did.
                format: int64
                type: integer
              lagRecords:
                description: >-
                  The number of records that the application has not accepted yet, summed over
                  all Streams. For each Stream, the Pod and the shard with the largest lag count.
                  Without a pusher, the last reported position counts. Absent if it is unknown.
                format: int64
                type: integer
              lagSeconds:
                description: >-
                  The age of the oldest of these records in seconds, or 0 if there is none. While
                  nothing else changes, it is updated only when it has grown by a quarter. Absent
                  if it is unknown.
                format: int64
                type: integer
              lastParkedTime:
                description: When the last of these records was parked.
                format: date-time
                type: string
              observedGeneration:
                description: The generation of the spec that this status describes.
                format: int64
                type: integer
              parkedRecords:
                description: >-
                  The number of rejected records that have been parked. A record that a replay
                  parks again counts again. Absent if it is unknown.
                format: int64
                type: integer
              probeError:
                description: >-
                  A Pod that is not ready because its handler has not passed a probe, and why.
                  Such a Pod blocks a rollout.
                type: string
              pusherCount:
                description: The number of Pods with a connected pusher.
                format: int32
                type: integer
              streamCount:
                description: The number of Streams that the Subscription currently selects.
                format: int32
                type: integer
              streams:
                description: "The delivery state of the worst Streams or shards: halted ones first, then retrying ones, then those with an unknown lag, then those with the largest lag. It has up to ten entries, or as many as delivery.shards. Only the first ten have a message."
                items:
                  description: The delivery state of one Stream or shard.
                  properties:
                    acceptedOffset:
                      description: The offset of the next record that the application will accept.
                      format: int64
                      type: integer
                    epoch:
                      description: The epoch of the application's position.
                      format: int64
                      type: integer
                    furthestOffset:
                      description: The accepted offset of the Pod that has come furthest, if that is another one.
                      format: int64
                      type: integer
                    lagRecords:
                      description: >-
                        The number of records that the application has not accepted yet. For a shard,
                        it counts all records of the Stream after its position.
                      format: int64
                      type: integer
                    lagSeconds:
                      description: The age of the oldest of these records in seconds, or 0 if there is none.
                      format: int64
                      type: integer
                    message:
                      description: The reason why delivery is retrying or halted, and the affected record.
                      type: string
                    name:
                      description: The name of the Stream.
                      type: string
                    namespace:
                      description: The namespace of the Stream.
                      type: string
                    pod:
                      description: >-
                        The Pod that reported this state. With Exclusive delivery, this Pod receives
                        the records.
                      type: string
                    recordFails:
                      description: >-
                        True if the application returns an error for the record at acceptedOffset, or
                        times out on it.
                      type: boolean
                    shard:
                      description: >-
                        The shard, as its index and the number of shards, such as 5/32. Absent without
                        shards.
                      type: string
                    state:
                      description: >-
                        The state of that Pod's pusher for this Stream, such as PUSHING, WAITING,
                        RETRYING or HALTED_REJECTED. Absent if no connected pusher reports the Stream.
                      type: string
                    streamID:
                      description: The stream id of the application's position.
                      format: int64
                      type: integer
                  required:
                  - name
                  - namespace
                  type: object
                maxItems: 64
                type: array
                x-kubernetes-list-type: atomic
              unreadyPod:
                description: The name of that Pod.
                type: string
              warning:
                description: "What works but should be changed, and how: a parking stream that another Subscription shares."
                type: string
            type: object
        required:
        - spec
        type: object
    served: true
    storage: true
    subresources:
      status: {}
