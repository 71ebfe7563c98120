# Written by `make freeze`. Do not edit.
pyramid.dev/v1 Writer:
  features: [scope Namespaced, plural writers, singular writer, short name pwr, category pyramid, subresource scale, subresource status]
  schema:
    properties:
      metadata:
        properties:
          name: {maxLength: 40, pattern: '^[a-z]([-a-z0-9]*[a-z0-9])?$', type: string}
        type: object
      spec:
        properties:
          allowedStreams:
            default: {from: Same}
            properties:
              from:
                default: Same
                enum: [Same, All]
                type: string
            type: object
          chunks:
            properties:
              maxAgeSeconds: {format: int32, maximum: 86400, minimum: 1, type: integer}
              maxBytes:
                maxLength: 32
                minLength: 1
                pattern: ^[0-9]+([.][0-9]+)?([kMGTPE]|[KMGTPE]i)?$
                type: string
                x-kubernetes-validations:
                - {rule: '!isQuantity(self) || (quantity(self).compareTo(quantity(''64Ki'')) >= 0 && quantity(self).compareTo(quantity(''64Mi'')) <= 0)'}
            type: object
          encryption:
            properties:
              keySecretRef:
                properties:
                  name: {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$', type: string}
                required: [name]
                type: object
            required: [keySecretRef]
            type: object
          image:
            maxLength: 512
            minLength: 1
            type: string
            x-kubernetes-validations:
            - {rule: 'self.matches(''^[a-zA-Z0-9][a-zA-Z0-9._:/@-]*$'')'}
          objectStore:
            properties:
              account:
                maxLength: 24
                minLength: 3
                pattern: ^[a-z0-9]+$
                type: string
                x-kubernetes-validations:
                - {rule: self == oldSelf}
              archiveIntervalSeconds: {format: int32, maximum: 600, minimum: 1, type: integer}
              bucket:
                maxLength: 63
                minLength: 3
                pattern: ^[a-z0-9][a-z0-9._-]*[a-z0-9]$
                type: string
                x-kubernetes-validations:
                - {rule: '!self.contains(''..'') && !isIP(self)'}
              caConfigMapRef:
                properties:
                  name: {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$', type: string}
                required: [name]
                type: object
              credentialsSecretRef:
                properties:
                  name: {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$', type: string}
                required: [name]
                type: object
              endpoint:
                maxLength: 512
                minLength: 1
                type: string
                x-kubernetes-validations:
                - {rule: 'isURL(self) && url(self).getScheme() in [''https'', ''http'']'}
                - {rule: '!isURL(self) || self.matches(''^[a-zA-Z]+://[^/?#@]+/?$'')'}
                - {rule: '!self.matches(''(?i)^[a-z]+://(169[.]254[.][0-9.]*|0[.]0[.]0[.]0|100[.]100[.]100[.]200|168[.]63[.]129[.]16|192[.]0[.]0[.]192|metadata[.]?|metadata[.]google[.]internal[.]?|instance-data[.]?|[0-9]+([.][0-9]+){0,2}[.]?|([0-9]+[.]){4}|([0-9]+[.])*0[0-9]+([.][0-9]+)*|([^/:]*[.])?0x[0-9a-f]*[.]?|\\[(fe[89ab][0-9a-f]:.*|fd00:ec2::254|fd20:ce::254|::|.*[.%].*|(0*:)*:?ffff:.*)\\])(:[0-9]*)?/?$'')'}
              prefix: {maxLength: 256, minLength: 1, pattern: '^[A-Za-z0-9_-][A-Za-z0-9._-]*(/[A-Za-z0-9_-][A-Za-z0-9._-]*)*/?$', type: string}
              provider:
                default: S3
                enum: [S3, GCS, Azure]
                type: string
              recoveryWindowSeconds: {format: int32, maximum: 2592000, minimum: 1, type: integer}
              region:
                maxLength: 64
                minLength: 1
                type: string
                x-kubernetes-validations:
                - {rule: 'self.matches(''^[a-z0-9-]+$'')'}
            required: [bucket]
            type: object
            x-kubernetes-validations:
            - {rule: self.bucket == oldSelf.bucket}
            - {rule: has(self.prefix) == has(oldSelf.prefix) && (!has(self.prefix) || self.prefix == oldSelf.prefix)}
            - {rule: has(self.endpoint) == has(oldSelf.endpoint)}
            - {rule: self.provider == oldSelf.provider}
            - {rule: has(self.account) == (self.provider == 'Azure')}
            - {rule: '!has(self.region) || self.provider == ''S3'''}
            - {rule: '!self.bucket.contains(''_'') || self.provider == ''GCS'''}
            - {rule: 'self.provider != ''Azure'' || !self.bucket.matches(''[.]|--'')'}
          pod:
            properties:
              affinity:
                properties:
                  nodeAffinity:
                    properties:
                      preferredDuringSchedulingIgnoredDuringExecution:
                        items:
                          properties:
                            preference:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key: {maxLength: 317, type: string}
                                      operator: {maxLength: 317, type: string}
                                      values:
                                        items: {maxLength: 63, type: string}
                                        maxItems: 16
                                        type: array
                                        x-kubernetes-list-type: atomic
                                    required: [key, operator]
                                    type: object
                                  maxItems: 4
                                  type: array
                                  x-kubernetes-list-type: atomic
                                matchFields:
                                  items:
                                    properties:
                                      key: {maxLength: 317, type: string}
                                      operator: {maxLength: 317, type: string}
                                      values:
                                        items: {maxLength: 63, type: string}
                                        maxItems: 16
                                        type: array
                                        x-kubernetes-list-type: atomic
                                    required: [key, operator]
                                    type: object
                                  maxItems: 4
                                  type: array
                                  x-kubernetes-list-type: atomic
                              type: object
                            weight: {format: int32, type: integer}
                          required: [preference, weight]
                          type: object
                        maxItems: 4
                        type: array
                        x-kubernetes-list-type: atomic
                      requiredDuringSchedulingIgnoredDuringExecution:
                        properties:
                          nodeSelectorTerms:
                            items:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key: {maxLength: 317, type: string}
                                      operator: {maxLength: 317, type: string}
                                      values:
                                        items: {maxLength: 63, type: string}
                                        maxItems: 16
                                        type: array
                                        x-kubernetes-list-type: atomic
                                    required: [key, operator]
                                    type: object
                                  maxItems: 4
                                  type: array
                                  x-kubernetes-list-type: atomic
                                matchFields:
                                  items:
                                    properties:
                                      key: {maxLength: 317, type: string}
                                      operator: {maxLength: 317, type: string}
                                      values:
                                        items: {maxLength: 63, type: string}
                                        maxItems: 16
                                        type: array
                                        x-kubernetes-list-type: atomic
                                    required: [key, operator]
                                    type: object
                                  maxItems: 4
                                  type: array
                                  x-kubernetes-list-type: atomic
                              type: object
                            maxItems: 4
                            type: array
                            x-kubernetes-list-type: atomic
                        required: [nodeSelectorTerms]
                        type: object
                    type: object
                  podAffinity:
                    properties:
                      preferredDuringSchedulingIgnoredDuringExecution:
                        items:
                          properties:
                            podAffinityTerm:
                              properties:
                                labelSelector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key: {maxLength: 317, type: string}
                                          operator: {maxLength: 317, type: string}
                                          values:
                                            items: {maxLength: 63, type: string}
                                            maxItems: 16
                                            type: array
                                            x-kubernetes-list-type: atomic
                                        required: [key, operator]
                                        type: object
                                      maxItems: 4
                                      type: array
                                      x-kubernetes-list-type: atomic
                                    matchLabels:
                                      additionalProperties: {maxLength: 63, type: string}
                                      maxProperties: 4
                                      type: object
                                      x-kubernetes-validations:
                                      - {rule: 'self.all(key, key.size() <= 317)'}
                                  type: object
                                matchLabelKeys:
                                  items: {maxLength: 317, type: string}
                                  maxItems: 4
                                  type: array
                                  x-kubernetes-list-type: atomic
                                mismatchLabelKeys:
                                  items: {maxLength: 317, type: string}
                                  maxItems: 4
                                  type: array
                                  x-kubernetes-list-type: atomic
                                topologyKey: {maxLength: 317, type: string}
                              required: [topologyKey]
                              type: object
                            weight: {format: int32, type: integer}
                          required: [podAffinityTerm, weight]
                          type: object
                        maxItems: 4
                        type: array
                        x-kubernetes-list-type: atomic
                      requiredDuringSchedulingIgnoredDuringExecution:
                        items:
                          properties:
                            labelSelector:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key: {maxLength: 317, type: string}
                                      operator: {maxLength: 317, type: string}
                                      values:
                                        items: {maxLength: 63, type: string}
                                        maxItems: 16
                                        type: array
                                        x-kubernetes-list-type: atomic
                                    required: [key, operator]
                                    type: object
                                  maxItems: 4
                                  type: array
                                  x-kubernetes-list-type: atomic
                                matchLabels:
                                  additionalProperties: {maxLength: 63, type: string}
                                  maxProperties: 4
                                  type: object
                                  x-kubernetes-validations:
                                  - {rule: 'self.all(key, key.size() <= 317)'}
                              type: object
                            matchLabelKeys:
                              items: {maxLength: 317, type: string}
                              maxItems: 4
                              type: array
                              x-kubernetes-list-type: atomic
                            mismatchLabelKeys:
                              items: {maxLength: 317, type: string}
                              maxItems: 4
                              type: array
                              x-kubernetes-list-type: atomic
                            topologyKey: {maxLength: 317, type: string}
                          required: [topologyKey]
                          type: object
                        maxItems: 4
                        type: array
                        x-kubernetes-list-type: atomic
                    type: object
                  podAntiAffinity:
                    properties:
                      preferredDuringSchedulingIgnoredDuringExecution:
                        items:
                          properties:
                            podAffinityTerm:
                              properties:
                                labelSelector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key: {maxLength: 317, type: string}
                                          operator: {maxLength: 317, type: string}
                                          values:
                                            items: {maxLength: 63, type: string}
                                            maxItems: 16
                                            type: array
                                            x-kubernetes-list-type: atomic
                                        required: [key, operator]
                                        type: object
                                      maxItems: 4
                                      type: array
                                      x-kubernetes-list-type: atomic
                                    matchLabels:
                                      additionalProperties: {maxLength: 63, type: string}
                                      maxProperties: 4
                                      type: object
                                      x-kubernetes-validations:
                                      - {rule: 'self.all(key, key.size() <= 317)'}
                                  type: object
                                matchLabelKeys:
                                  items: {maxLength: 317, type: string}
                                  maxItems: 4
                                  type: array
                                  x-kubernetes-list-type: atomic
                                mismatchLabelKeys:
                                  items: {maxLength: 317, type: string}
                                  maxItems: 4
                                  type: array
                                  x-kubernetes-list-type: atomic
                                topologyKey: {maxLength: 317, type: string}
                              required: [topologyKey]
                              type: object
                            weight: {format: int32, type: integer}
                          required: [podAffinityTerm, weight]
                          type: object
                        maxItems: 4
                        type: array
                        x-kubernetes-list-type: atomic
                      requiredDuringSchedulingIgnoredDuringExecution:
                        items:
                          properties:
                            labelSelector:
                              properties:
                                matchExpressions:
                                  items:
                                    properties:
                                      key: {maxLength: 317, type: string}
                                      operator: {maxLength: 317, type: string}
                                      values:
                                        items: {maxLength: 63, type: string}
                                        maxItems: 16
                                        type: array
                                        x-kubernetes-list-type: atomic
                                    required: [key, operator]
                                    type: object
                                  maxItems: 4
                                  type: array
                                  x-kubernetes-list-type: atomic
                                matchLabels:
                                  additionalProperties: {maxLength: 63, type: string}
                                  maxProperties: 4
                                  type: object
                                  x-kubernetes-validations:
                                  - {rule: 'self.all(key, key.size() <= 317)'}
                              type: object
                            matchLabelKeys:
                              items: {maxLength: 317, type: string}
                              maxItems: 4
                              type: array
                              x-kubernetes-list-type: atomic
                            mismatchLabelKeys:
                              items: {maxLength: 317, type: string}
                              maxItems: 4
                              type: array
                              x-kubernetes-list-type: atomic
                            topologyKey: {maxLength: 317, type: string}
                          required: [topologyKey]
                          type: object
                        maxItems: 4
                        type: array
                        x-kubernetes-list-type: atomic
                    type: object
                type: object
              annotations:
                additionalProperties: {maxLength: 2048, type: string}
                maxProperties: 16
                type: object
                x-kubernetes-validations:
                - {rule: 'self.all(key, !key.matches(''^(pyramid[.]dev|[^/]*security[.](alpha|beta)[.]kubernetes[.]io)/''))'}
                - {rule: 'self.all(key, key.size() <= 317)'}
              env:
                items:
                  properties:
                    name:
                      maxLength: 128
                      minLength: 1
                      pattern: ^[A-Za-z_][A-Za-z0-9_]*$
                      type: string
                      x-kubernetes-validations:
                      - {rule: 'self == ''PYRAMID_LOG'' || !self.matches(''^(PYRAMID_|AWS_ENDPOINT_URL(_S3)?$)'')'}
                    value: {maxLength: 2048, type: string}
                    valueFrom:
                      properties:
                        secretKeyRef:
                          properties:
                            key: {maxLength: 253, minLength: 1, pattern: '^[A-Za-z0-9._-]+$', type: string}
                            name: {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$', type: string}
                          required: [key, name]
                          type: object
                      required: [secretKeyRef]
                      type: object
                  required: [name]
                  type: object
                  x-kubernetes-validations:
                  - {rule: '!has(self.value) || !has(self.valueFrom)'}
                maxItems: 16
                type: array
                x-kubernetes-list-map-keys: [name]
                x-kubernetes-list-type: map
              labels:
                additionalProperties: {maxLength: 63, pattern: '^([A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?)?$', type: string}
                maxProperties: 16
                type: object
                x-kubernetes-validations:
                - {rule: 'self.all(key, !key.matches(''^(pyramid[.]dev/|(statefulset|apps)[.]kubernetes[.]io/|(app[.]kubernetes[.]io/(name|instance|part-of|managed-by)|controller-revision-hash)$)''))'}
                - {rule: 'self.all(key, key.size() <= 317)'}
              nodeSelector:
                additionalProperties: {maxLength: 317, type: string}
                maxProperties: 32
                type: object
                x-kubernetes-validations:
                - {rule: 'self.all(key, key.size() <= 317)'}
              priorityClassName:
                maxLength: 253
                minLength: 1
                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                type: string
                x-kubernetes-validations:
                - {rule: '!self.startsWith(''system-'')'}
              securityContext:
                properties:
                  fsGroup: {format: int32, minimum: 1, type: integer}
                  runAsGroup: {format: int32, minimum: 1, type: integer}
                  runAsUser: {format: int32, minimum: 1, type: integer}
                  supplementalGroups:
                    items: {format: int32, minimum: 1, type: integer}
                    maxItems: 16
                    type: array
                    x-kubernetes-list-type: atomic
                type: object
              serviceAccountAnnotations:
                additionalProperties: {maxLength: 2048, type: string}
                maxProperties: 16
                type: object
                x-kubernetes-validations:
                - {rule: 'self.all(key, !key.matches(''^(pyramid[.]dev|[^/]*security[.](alpha|beta)[.]kubernetes[.]io)/''))'}
                - {rule: 'self.all(key, key.size() <= 317)'}
              serviceAccountName: {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$', type: string}
              tolerations:
                items:
                  properties:
                    effect: {maxLength: 317, type: string}
                    key: {maxLength: 317, type: string}
                    operator: {maxLength: 317, type: string}
                    tolerationSeconds: {format: int64, type: integer}
                    value: {maxLength: 317, type: string}
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-type: atomic
              topologySpreadConstraints:
                items:
                  properties:
                    labelSelector:
                      properties:
                        matchExpressions:
                          items:
                            properties:
                              key: {maxLength: 317, type: string}
                              operator: {maxLength: 317, type: string}
                              values:
                                items: {maxLength: 63, type: string}
                                maxItems: 16
                                type: array
                                x-kubernetes-list-type: atomic
                            required: [key, operator]
                            type: object
                          maxItems: 4
                          type: array
                          x-kubernetes-list-type: atomic
                        matchLabels:
                          additionalProperties: {maxLength: 63, type: string}
                          maxProperties: 4
                          type: object
                          x-kubernetes-validations:
                          - {rule: 'self.all(key, key.size() <= 317)'}
                      type: object
                    matchLabelKeys:
                      items: {maxLength: 317, type: string}
                      maxItems: 4
                      type: array
                      x-kubernetes-list-type: atomic
                    maxSkew: {format: int32, type: integer}
                    minDomains: {format: int32, type: integer}
                    nodeAffinityPolicy: {maxLength: 317, type: string}
                    nodeTaintsPolicy: {maxLength: 317, type: string}
                    topologyKey: {maxLength: 317, type: string}
                    whenUnsatisfiable: {maxLength: 317, type: string}
                  required: [maxSkew, topologyKey, whenUnsatisfiable]
                  type: object
                maxItems: 4
                type: array
                x-kubernetes-list-type: atomic
            type: object
            x-kubernetes-validations:
            - {rule: '!has(self.serviceAccountName) || !has(self.serviceAccountAnnotations)'}
          quotas:
            properties:
              default:
                properties:
                  bytesPerSecond: {maxLength: 8, minLength: 3, pattern: '^[1-9][0-9]*[KMG]i$', type: string}
                  sharePercent: {format: int32, maximum: 90, minimum: 1, type: integer}
                type: object
              namespaces:
                items:
                  properties:
                    bytesPerSecond: {maxLength: 8, minLength: 3, pattern: '^[1-9][0-9]*[KMG]i$', type: string}
                    name: {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([a-z0-9-]*[a-z0-9])?$', type: string}
                    sharePercent: {format: int32, maximum: 90, minimum: 1, type: integer}
                  required: [name]
                  type: object
                maxItems: 256
                type: array
                x-kubernetes-list-map-keys: [name]
                x-kubernetes-list-type: map
            type: object
          replicas:
            default: 3
            format: int32
            type: integer
            x-kubernetes-validations:
            - {rule: 'self in [1, 3, 5]'}
          resources:
            properties:
              limits:
                additionalProperties:
                  anyOf:
                  - {}
                  - {}
                  maxLength: 32
                  pattern: ^([0-9]+(\.[0-9]*)?|\.[0-9]+)(([KMGTPE]i)|[numkMGTPE]|([eE][+-]?[0-9]+))?$
                  x-kubernetes-int-or-string: true
                maxProperties: 16
                type: object
                x-kubernetes-validations:
                - {rule: 'self.all(key, key.size() <= 317)'}
              requests:
                additionalProperties:
                  anyOf:
                  - {}
                  - {}
                  maxLength: 32
                  pattern: ^([0-9]+(\.[0-9]*)?|\.[0-9]+)(([KMGTPE]i)|[numkMGTPE]|([eE][+-]?[0-9]+))?$
                  x-kubernetes-int-or-string: true
                maxProperties: 16
                type: object
                x-kubernetes-validations:
                - {rule: 'self.all(key, key.size() <= 317)'}
            type: object
            x-kubernetes-validations:
            - {rule: '!has(self.requests) || !has(self.limits) || !(''memory'' in self.requests) || !(''memory'' in self.limits) || quantity(string(self.requests[''memory''])).compareTo(quantity(string(self.limits[''memory'']))) <= 0'}
            - {rule: '!has(self.requests) || !has(self.limits) || !(''cpu'' in self.requests) || !(''cpu'' in self.limits) || quantity(string(self.requests[''cpu''])).compareTo(quantity(string(self.limits[''cpu'']))) <= 0'}
          storage:
            default: {deletionPolicy: Retain, size: 10Gi}
            properties:
              deletionPolicy:
                default: Retain
                enum: [Retain, Delete]
                type: string
              size:
                default: 10Gi
                maxLength: 32
                minLength: 1
                type: string
                x-kubernetes-validations:
                - {rule: isQuantity(self) && quantity(self).compareTo(quantity('1Gi')) >= 0}
                - {rule: '!isQuantity(self) || quantity(self).compareTo(quantity(''64Ti'')) <= 0'}
              storageClassName: {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$', type: string}
            type: object
        required: [objectStore]
        type: object
    required: [spec]
    type: object
  status:
    properties:
      clusterID: {type: string}
      conditions:
        items:
          properties:
            lastTransitionTime: {format: date-time, type: string}
            message: {type: string}
            observedGeneration: {format: int64, type: integer}
            reason: {type: string}
            status: {type: string}
            type: {type: string}
          required: [lastTransitionTime, message, reason, status, type]
          type: object
        maxItems: 16
        type: array
        x-kubernetes-list-map-keys: [type]
        x-kubernetes-list-type: map
      drainToken: {type: string}
      epoch: {format: int64, type: integer}
      featureLevel: {format: int64, type: integer}
      featureLevelRaiseTime: {format: date-time, type: string}
      keys:
        items:
          properties:
            active: {type: boolean}
            id: {type: string}
            message: {type: string}
            neededUntilTime: {format: date-time, type: string}
            streamCount: {format: int64, type: integer}
            unused: {type: boolean}
          required: [active, id, streamCount, unused]
          type: object
        maxItems: 16
        type: array
        x-kubernetes-list-type: atomic
      leader: {type: string}
      members:
        items:
          properties:
            id: {type: string}
            image: {type: string}
            lagEntries: {format: int64, type: integer}
            message: {type: string}
            name: {type: string}
            nodeName: {type: string}
            role: {default: Follower, type: string}
            volumeUID: {type: string}
          required: [id, name]
          type: object
        maxItems: 16
        type: array
        x-kubernetes-list-map-keys: [name, id]
        x-kubernetes-list-type: map
      observedGeneration: {format: int64, type: integer}
      outage:
        properties:
          recoveryError: {type: string}
          startTime: {format: date-time, type: string}
          token: {type: string}
        required: [startTime, token]
        type: object
      readyReplicas: {format: int32, type: integer}
      recovery:
        properties:
          endedAtDrain: {default: false, type: boolean}
          streamCount: {format: int32, type: integer}
          streams:
            items:
              properties:
                loss: {type: string}
                name: {type: string}
                newestTime: {format: date-time, type: string}
                nextOffset: {format: int64, type: integer}
              required: [name, nextOffset]
              type: object
            maxItems: 100
            type: array
            x-kubernetes-list-type: atomic
        required: [streamCount]
        type: object
      recoveryPointTime: {format: date-time, type: string}
      recoveryWindowToken: {type: string}
      replicas: {format: int32, type: integer}
      selector: {type: string}
      streamCount: {format: int32, type: integer}
    type: object
pyramid.dev/v1 Stream:
  features: [scope Namespaced, plural streams, singular stream, short name pstr, category pyramid, subresource status, selectable field .spec.writerRef.name]
  schema:
    properties:
      metadata:
        properties:
          name: {maxLength: 63, type: string}
        type: object
      spec:
        default: {}
        properties:
          appenders:
            items:
              properties:
                namespace: {default: '', maxLength: 63, pattern: '^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$', type: string}
                serviceAccount: {maxLength: 253, minLength: 1, pattern: '^([*]|[a-z0-9]([a-z0-9.-]*[a-z0-9])?)$', type: string}
              required: [serviceAccount]
              type: object
            maxItems: 32
            type: array
            x-kubernetes-list-map-keys: [namespace, serviceAccount]
            x-kubernetes-list-type: map
          deletionPolicy:
            default: Retain
            enum: [Retain, Delete]
            type: string
          erasers:
            items:
              properties:
                namespace: {default: '', maxLength: 63, pattern: '^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$', type: string}
                serviceAccount: {maxLength: 253, minLength: 1, pattern: '^([*]|[a-z0-9]([a-z0-9.-]*[a-z0-9])?)$', type: string}
              required: [serviceAccount]
              type: object
            maxItems: 32
            type: array
            x-kubernetes-list-map-keys: [namespace, serviceAccount]
            x-kubernetes-list-type: map
          managers:
            items:
              properties:
                namespace: {default: '', maxLength: 63, pattern: '^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$', type: string}
                serviceAccount: {maxLength: 253, minLength: 1, pattern: '^([*]|[a-z0-9]([a-z0-9.-]*[a-z0-9])?)$', type: string}
              required: [serviceAccount]
              type: object
            maxItems: 32
            type: array
            x-kubernetes-list-map-keys: [namespace, serviceAccount]
            x-kubernetes-list-type: map
          readers:
            items:
              properties:
                namespace: {default: '', maxLength: 63, pattern: '^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$', type: string}
                serviceAccount: {maxLength: 253, minLength: 1, pattern: '^([*]|[a-z0-9]([a-z0-9.-]*[a-z0-9])?)$', type: string}
              required: [serviceAccount]
              type: object
            maxItems: 32
            type: array
            x-kubernetes-list-map-keys: [namespace, serviceAccount]
            x-kubernetes-list-type: map
          retention:
            properties:
              maxAgeSeconds: {format: int64, minimum: 60, type: integer}
              maxBytes:
                maxLength: 32
                minLength: 1
                pattern: ^[0-9]+([.][0-9]+)?([kMGTPE]|[KMGTPE]i)?$
                type: string
                x-kubernetes-validations:
                - {rule: '!isQuantity(self) || quantity(self).compareTo(quantity(''1Mi'')) >= 0'}
            type: object
            x-kubernetes-validations:
            - {rule: has(self.maxAgeSeconds) || has(self.maxBytes)}
          writerRef:
            properties:
              name: {maxLength: 63, minLength: 1, pattern: '^[a-z]([a-z0-9-]*[a-z0-9])?$', type: string}
              namespace: {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([a-z0-9-]*[a-z0-9])?$', type: string}
            required: [name]
            type: object
        type: object
        x-kubernetes-validations:
        - {rule: '!has(oldSelf.writerRef) || (has(self.writerRef) && self.writerRef == oldSelf.writerRef)'}
    type: object
  status:
    properties:
      conditions:
        items:
          properties:
            lastTransitionTime: {format: date-time, type: string}
            message: {type: string}
            observedGeneration: {format: int64, type: integer}
            reason: {type: string}
            status: {type: string}
            type: {type: string}
          required: [lastTransitionTime, message, reason, status, type]
          type: object
        maxItems: 16
        type: array
        x-kubernetes-list-map-keys: [type]
        x-kubernetes-list-type: map
      erasure:
        properties:
          message: {type: string}
          overdue: {type: boolean}
        required: [message, overdue]
        type: object
      firstOffset: {format: int64, type: integer}
      nextOffset: {format: int64, type: integer}
      observedGeneration: {format: int64, type: integer}
      recoveryPointTime: {format: date-time, type: string}
      sizeBytes: {format: int64, type: integer}
      streamID: {format: int64, type: integer}
    type: object
pyramid.dev/v1 Subscription:
  features: [scope Namespaced, plural subscriptions, singular subscription, short name psub, category pyramid, subresource status]
  schema:
    properties:
      metadata:
        properties:
          name: {maxLength: 63, type: string}
        type: object
      spec:
        properties:
          delivery:
            default: {guarantee: ExactlyOnce, mode: Broadcast, pushTimeoutSeconds: 30, shards: 1}
            properties:
              archivedOnly: {type: boolean}
              batch: {type: boolean}
              guarantee:
                default: ExactlyOnce
                enum: [ExactlyOnce, AtLeastOnce]
                type: string
                x-kubernetes-validations:
                - {rule: self == oldSelf}
              maxConcurrency: {format: int32, maximum: 64, minimum: 1, type: integer}
              maxPushBytes: {format: int32, maximum: 3145728, minimum: 1, type: integer}
              maxPushRecords: {format: int32, maximum: 1000000, minimum: 1, type: integer}
              mode:
                default: Broadcast
                enum: [Broadcast, Exclusive]
                type: string
                x-kubernetes-validations:
                - {rule: self == oldSelf}
              pushTimeoutSeconds: {default: 30, format: int32, maximum: 3600, minimum: 1, type: integer}
              shards:
                default: 1
                format: int32
                type: integer
                x-kubernetes-validations:
                - {rule: 'self in [1, 2, 4, 8, 16, 32, 64]'}
                - {rule: self >= oldSelf}
            type: object
          onReject:
            properties:
              afterSeconds: {format: int32, maximum: 604800, minimum: 1, type: integer}
              maxInARow: {default: 10, format: int32, maximum: 1000, minimum: 1, type: integer}
              parkTo:
                properties:
                  name: {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$', type: string}
                  namespace: {default: '', maxLength: 63, pattern: '^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$', type: string}
                required: [name]
                type: object
            required: [parkTo]
            type: object
          serviceAccounts:
            items: {maxLength: 253, minLength: 1, pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$', type: string}
            maxItems: 16
            minItems: 1
            type: array
            x-kubernetes-list-type: set
          skips:
            items:
              properties:
                epoch: {format: int64, maximum: 9007199254740991, minimum: 0, type: integer}
                key:
                  default: ''
                  maxLength: 6144
                  pattern: ^([^%\\]|%[0-9A-Fa-f]{2})*$
                  type: string
                  x-kubernetes-validations:
                  - {rule: size(bytes(self)) - 2 * (size(self.split('%')) - 1) <= 2048}
                namespace: {maxLength: 63, pattern: '^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$', type: string}
                offset: {format: int64, minimum: 0, type: integer}
                park: {type: boolean}
                reason:
                  maxLength: 256
                  minLength: 1
                  type: string
                  x-kubernetes-validations:
                  - {rule: size(bytes(self)) <= 256}
                resumeAt:
                  properties:
                    epoch: {format: int64, maximum: 9007199254740991, minimum: 0, type: integer}
                    offset: {format: int64, minimum: 0, type: integer}
                    streamID: {format: int64, maximum: 9007199254740991, minimum: 1, type: integer}
                  required: [epoch, offset, streamID]
                  type: object
                stream: {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$', type: string}
                streamID: {format: int64, maximum: 9007199254740991, minimum: 1, type: integer}
                toOffset: {format: int64, minimum: 1, type: integer}
              required: [epoch, offset, reason, stream, streamID]
              type: object
              x-kubernetes-validations:
              - {rule: '!has(self.toOffset) || self.toOffset > self.offset'}
              - {rule: '!has(self.resumeAt) || !has(self.key) || self.key == '''''}
            maxItems: 101
            type: array
            x-kubernetes-list-map-keys: [streamID, epoch, offset, key]
            x-kubernetes-list-type: map
            x-kubernetes-validations:
            - {rule: self.size() <= 100}
            - {rule: 'self.map(skip, size(bytes(skip.key))).sum() <= 32768'}
          startFrom:
            default: {position: Earliest}
            properties:
              position:
                default: Earliest
                enum: [Earliest, Latest]
                type: string
            type: object
            x-kubernetes-validations:
            - {rule: self == oldSelf}
          state:
            default: Active
            enum: [Active, Paused]
            type: string
          streamSelector:
            properties:
              matchExpressions:
                items:
                  properties:
                    key: {maxLength: 317, type: string}
                    operator:
                      enum: [In, NotIn, Exists, DoesNotExist]
                      type: string
                    values:
                      items: {maxLength: 63, type: string}
                      maxItems: 64
                      type: array
                  required: [key, operator]
                  type: object
                maxItems: 16
                type: array
              matchLabels:
                additionalProperties: {maxLength: 63, type: string}
                maxProperties: 16
                type: object
                x-kubernetes-validations:
                - {rule: 'self.all(key, key.size() <= 317)'}
            type: object
          streams:
            items:
              properties:
                name: {maxLength: 63, minLength: 1, pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$', type: string}
                namespace: {default: '', maxLength: 63, pattern: '^([a-z0-9]([a-z0-9-]*[a-z0-9])?)?$', type: string}
              required: [name]
              type: object
            maxItems: 64
            minItems: 1
            type: array
            x-kubernetes-list-map-keys: [name, namespace]
            x-kubernetes-list-type: map
          target:
            default: {port: 50051, protocol: GRPC}
            properties:
              healthPath: {maxLength: 128, minLength: 1, pattern: '^/[A-Za-z0-9/._~-]*$', type: string}
              path: {maxLength: 512, minLength: 1, pattern: '^/[A-Za-z0-9/._~-]*([?][A-Za-z0-9/._~%&=+-]+)?$', type: string}
              port:
                default: 50051
                format: int32
                maximum: 65535
                minimum: 1
                type: integer
                x-kubernetes-validations:
                - {rule: self != 7410 && self != 7411}
              protocol:
                default: GRPC
                enum: [GRPC, HTTP]
                type: string
            type: object
            x-kubernetes-validations:
            - {rule: '!has(self.path) || self.protocol == ''HTTP'''}
        type: object
        x-kubernetes-validations:
        - {rule: has(self.streams) || has(self.streamSelector)}
        - {rule: '!has(self.onReject) || !has(self.streams) || !self.streams.exists(s, s.name == self.onReject.parkTo.name && s.__namespace__ == self.onReject.parkTo.__namespace__)'}
        - {rule: '!has(self.streams) || self.streams.size() * self.delivery.shards <= 1024'}
        - {rule: '!has(self.target.healthPath) || self.delivery.guarantee == ''AtLeastOnce'''}
        - {rule: '!has(self.onReject) || !has(self.onReject.afterSeconds) || self.delivery.guarantee == ''AtLeastOnce'''}
        - {rule: '!has(self.delivery.batch) || !self.delivery.batch || self.delivery.guarantee == ''AtLeastOnce'''}
        - {rule: self.delivery.guarantee != 'AtLeastOnce' || (self.delivery.mode == 'Exclusive' && self.target.protocol == 'HTTP')}
    required: [spec]
    type: object
  status:
    properties:
      conditions:
        items:
          properties:
            lastTransitionTime: {format: date-time, type: string}
            message: {type: string}
            observedGeneration: {format: int64, type: integer}
            reason: {type: string}
            status: {type: string}
            type: {type: string}
          required: [lastTransitionTime, message, reason, status, type]
          type: object
        maxItems: 16
        type: array
        x-kubernetes-list-map-keys: [type]
        x-kubernetes-list-type: map
      divergences:
        items:
          properties:
            acceptedOffset: {format: int64, type: integer}
            epoch: {format: int64, type: integer}
            name: {type: string}
            namespace: {type: string}
            resumeEpoch: {format: int64, type: integer}
            safeOffset: {format: int64, type: integer}
            streamID: {format: int64, type: integer}
          required: [acceptedOffset, epoch, name, namespace, streamID]
          type: object
        maxItems: 64
        type: array
        x-kubernetes-list-type: atomic
      divergencesOmitted: {format: int64, type: integer}
      lagRecords: {format: int64, type: integer}
      lagSeconds: {format: int64, type: integer}
      lastParkedTime: {format: date-time, type: string}
      observedGeneration: {format: int64, type: integer}
      parkedRecords: {format: int64, type: integer}
      pusherCount: {format: int32, type: integer}
      streamCount: {format: int32, type: integer}
      streams:
        items:
          properties:
            acceptedOffset: {format: int64, type: integer}
            epoch: {format: int64, type: integer}
            lagRecords: {format: int64, type: integer}
            lagSeconds: {format: int64, type: integer}
            message: {type: string}
            name: {type: string}
            namespace: {type: string}
            pod: {type: string}
            shard: {type: string}
            state: {type: string}
            streamID: {format: int64, type: integer}
          required: [name, namespace]
          type: object
        maxItems: 64
        type: array
        x-kubernetes-list-type: atomic
    type: object
