---
# Generated from the Rust types by `cargo run --bin crdgen`. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: streams.pyramid.dev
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
    kind: Stream
    plural: streams
    shortNames:
    - pstr
    singular: stream
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: The Writer that stores the Stream
      jsonPath: .spec.writerRef.name
      name: Writer
      type: string
    - description: The offset of the next record
      jsonPath: .status.nextOffset
      name: Next
      type: integer
    - description: The total size of the retained records
      jsonPath: .status.sizeBytes
      name: Bytes
      type: integer
    - jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - description: Whether the Writer accepts appends to the Stream
      jsonPath: .status.conditions[?(@.type=='Available')].status
      name: Available
      type: string
    - description: The state of the worst outbox that publishes to the Stream
      jsonPath: .status.outbox
      name: Outbox
      type: string
    - jsonPath: .status.conditions[?(@.type=='Available')].reason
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
        description: "A Stream is an ordered log of records with consecutive offsets starting at 0. The spec is optional: by default the Stream is bound to the default Writer, and all service accounts in its namespace may append and read. Clients address it as \"NAMESPACE/NAME\"."
        properties:
          metadata:
            properties:
              name:
                maxLength: 63
                type: string
            type: object
          spec:
            default: {}
            description: The desired state of the Stream.
            properties:
              appenders:
                description: "The service accounts that may append. Defaults to all service accounts in the Stream's namespace. A list replaces that default, and the entry {serviceAccount: \"*\"} keeps it. An empty list denies all appends."
                items:
                  description: A reference to a service account.
                  properties:
                    namespace:
                      default: ""
                      description: The namespace of the service account. Defaults to the Stream's namespace.
                      maxLength: 63
                      pattern: ^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$
                      type: string
                    serviceAccount:
                      description: >-
                        The name of the service account, or "*" for all service accounts in the
                        namespace.
                      maxLength: 253
                      minLength: 1
                      pattern: ^([*]|[a-z0-9]([a-z0-9.-]*[a-z0-9])?)$
                      type: string
                  required:
                  - serviceAccount
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-map-keys:
                - namespace
                - serviceAccount
                x-kubernetes-list-type: map
              deletionPolicy:
                default: Retain
                description: >-
                  Determines what happens to the records when the Stream is deleted. Retain keeps
                  them and closes the stream for appends; a new Stream with the same name adopts
                  them. Delete erases them from the Writer and the bucket after the recovery window.
                enum:
                - Retain
                - Delete
                type: string
              erasers:
                description: >-
                  The service accounts that may erase records, which cannot be undone. Defaults
                  to none.
                items:
                  description: A reference to a service account.
                  properties:
                    namespace:
                      default: ""
                      description: The namespace of the service account. Defaults to the Stream's namespace.
                      maxLength: 63
                      pattern: ^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$
                      type: string
                    serviceAccount:
                      description: >-
                        The name of the service account, or "*" for all service accounts in the
                        namespace.
                      maxLength: 253
                      minLength: 1
                      pattern: ^([*]|[a-z0-9]([a-z0-9.-]*[a-z0-9])?)$
                      type: string
                  required:
                  - serviceAccount
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-map-keys:
                - namespace
                - serviceAccount
                x-kubernetes-list-type: map
              managers:
                description: >-
                  The service accounts that may trim records, seal chunks, and change producers
                  and cursors. Defaults to none.
                items:
                  description: A reference to a service account.
                  properties:
                    namespace:
                      default: ""
                      description: The namespace of the service account. Defaults to the Stream's namespace.
                      maxLength: 63
                      pattern: ^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$
                      type: string
                    serviceAccount:
                      description: >-
                        The name of the service account, or "*" for all service accounts in the
                        namespace.
                      maxLength: 253
                      minLength: 1
                      pattern: ^([*]|[a-z0-9]([a-z0-9.-]*[a-z0-9])?)$
                      type: string
                  required:
                  - serviceAccount
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-map-keys:
                - namespace
                - serviceAccount
                x-kubernetes-list-type: map
              readers:
                description: "The service accounts that may read. Defaults to all service accounts in the Stream's namespace. A list replaces that default, and the entry {serviceAccount: \"*\"} keeps it. An empty list allows none. Pods that use a Subscription, send an outbox, or append with a condition on keys, need this permission too."
                items:
                  description: A reference to a service account.
                  properties:
                    namespace:
                      default: ""
                      description: The namespace of the service account. Defaults to the Stream's namespace.
                      maxLength: 63
                      pattern: ^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$
                      type: string
                    serviceAccount:
                      description: >-
                        The name of the service account, or "*" for all service accounts in the
                        namespace.
                      maxLength: 253
                      minLength: 1
                      pattern: ^([*]|[a-z0-9]([a-z0-9.-]*[a-z0-9])?)$
                      type: string
                  required:
                  - serviceAccount
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-map-keys:
                - namespace
                - serviceAccount
                x-kubernetes-list-type: map
              retention:
                description: >-
                  Limits how long records are kept. If unset, records are kept forever. Records
                  are deleted oldest first in chunks of a few megabytes, so slightly more data than
                  configured may be retained.
                properties:
                  maxAgeSeconds:
                    description: >-
                      The maximum age of a record in seconds, for example 604800 for one week. Only
                      time during which the Writer is running counts. Must be at least 60.
                    format: int64
                    minimum: 60
                    type: integer
                  maxBytes:
                    description: >-
                      The maximum size of the Stream in the bucket, for example 10Gi. The oldest
                      records are deleted once newer ones take up this much space. Must be at least 1Mi.
                    maxLength: 32
                    minLength: 1
                    pattern: ^[0-9]+([.][0-9]+)?([kMGTPE]|[KMGTPE]i)?$
                    type: string
                    x-kubernetes-validations:
                    - message: retention.maxBytes must be at least 1Mi
                      rule: "!isQuantity(self) || quantity(self).compareTo(quantity('1Mi')) >= 0"
                type: object
                x-kubernetes-validations:
                - message: retention must set maxAgeSeconds or maxBytes; omit it to keep records forever
                  rule: has(self.maxAgeSeconds) || has(self.maxBytes)
              writerRef:
                description: >-
                  The Writer that stores the Stream. If unset, the operator binds the Stream to
                  the Writer that has the records of a previous Stream with this name, or else to
                  the default Writer. Immutable once set, so use "kubectl apply" rather than "kubectl
                  replace".
                properties:
                  name:
                    description: The name of the Writer.
                    maxLength: 63
                    minLength: 1
                    pattern: ^[a-z]([a-z0-9-]*[a-z0-9])?$
                    type: string
                  namespace:
                    description: The namespace of the Writer. Defaults to the Stream's namespace.
                    maxLength: 63
                    minLength: 1
                    pattern: ^[a-z0-9]([a-z0-9-]*[a-z0-9])?$
                    type: string
                required:
                - name
                type: object
            type: object
            x-kubernetes-validations:
            - fieldPath: .writerRef
              message: writerRef cannot be changed once set
              rule: "!has(oldSelf.writerRef) || (has(self.writerRef) && self.writerRef == oldSelf.writerRef)"
          status:
            default:
              conditions:
              - lastTransitionTime: "1970-01-01T00:00:00Z"
                message: Waiting for the operator
                reason: Pending
                status: Unknown
                type: Ready
            description: The observed state of the Stream.
            properties:
              conditions:
                description: >-
                  The current conditions of the Stream. Known types are Ready, Accepted,
                  Programmed, Available, OutboxSending, Deleting and Stalled.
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
              erasure:
                description: >-
                  The state of the erasures that are under way. It can lag, so only "pyramid
                  stream erasures" proves that one is complete.
                properties:
                  message:
                    description: What the erasure does or waits for, and what to do about it.
                    type: string
                  overdue:
                    description: Whether the erasure has taken longer than the documented bound.
                    type: boolean
                required:
                - message
                - overdue
                type: object
              firstOffset:
                description: The offset of the oldest retained record.
                format: int64
                type: integer
              nextOffset:
                description: The offset that the next appended record will receive.
                format: int64
                type: integer
              observedGeneration:
                description: The generation of the spec that this status describes.
                format: int64
                type: integer
              outbox:
                description: >-
                  A few words on the worst outbox that publishes to the Stream. The condition
                  OutboxSending explains them. Absent without an outbox.
                type: string
              recoveryPointTime:
                description: >-
                  All records appended before this time are archived in the bucket. Unset unless
                  the archive is over a minute late.
                format: date-time
                type: string
              sizeBytes:
                description: The total size of the retained records in bytes.
                format: int64
                type: integer
              streamID:
                description: >-
                  The ID that the Writer assigned to the stream. It distinguishes streams that
                  have had the same name.
                format: int64
                type: integer
            type: object
        type: object
    selectableFields:
    - jsonPath: .spec.writerRef.name
    served: true
    storage: true
    subresources:
      status: {}
