# Written by `make freeze`. Do not edit.
$schema: http://json-schema.org/draft-07/schema#
type: object
additionalProperties: false
properties:
  global: {type: object}
  enabled: {type: boolean}
  commonLabels:
    type: object
    additionalProperties: {type: string}
  image:
    type: object
    additionalProperties: false
    properties:
      pullPolicy:
        enum: [Always, IfNotPresent, Never]
      registry: {type: string, pattern: '^[A-Za-z0-9.-]+(:[0-9]+)?(/[a-z0-9._-]+)*$'}
      tag: {type: string}
  imagePullSecrets:
    type: array
    items:
      type: object
      additionalProperties: false
      properties:
        name: {type: string, minLength: 1}
      required: [name]
  writer:
    type: object
    additionalProperties: false
    properties:
      chunkURLLifetimeSeconds: {type: integer, minimum: 1, maximum: 604800}
      featureLevelDelaySeconds: {type: integer, minimum: 0, maximum: 4294967295}
      podSecurityContext:
        type: object
        additionalProperties: false
        properties:
          fsGroup: {}
          fsGroupChangePolicy: {}
          runAsGroup: {}
          runAsUser: {minimum: 1}
          seLinuxChangePolicy: {}
          seLinuxOptions:
            type: object
            additionalProperties: false
            properties:
              level: {}
          supplementalGroups: {}
          supplementalGroupsPolicy: {}
      image:
        type: object
        additionalProperties: false
        properties:
          tag: {type: string}
          digest: {type: string, pattern: '^(sha256:[0-9a-f]{64})?$'}
  pusher:
    type: object
    additionalProperties: false
    properties:
      image:
        type: object
        additionalProperties: false
        properties:
          tag: {type: string}
          digest: {type: string, pattern: '^(sha256:[0-9a-f]{64})?$'}
      imagePullSecrets:
        type: array
        items:
          type: object
          additionalProperties: false
          properties:
            name: {type: string, minLength: 1}
          required: [name]
      extraEnv:
        type: array
        items:
          type: object
          required: [name]
          properties:
            name:
              type: string
              not: {pattern: ^PYRAMID_}
            value: {type: string}
      logLevel: {type: string, minLength: 1}
      resources:
        type: object
        additionalProperties: false
        properties:
          requests:
            type: object
            additionalProperties:
              type: [string, integer, number]
          limits:
            type: object
            additionalProperties:
              type: [string, integer, number]
  operator:
    type: object
    additionalProperties: false
    properties:
      image:
        type: object
        additionalProperties: false
        properties:
          tag: {type: string}
          digest: {type: string, pattern: '^(sha256:[0-9a-f]{64})?$'}
      serviceAccount:
        type: object
        additionalProperties: false
        properties:
          annotations:
            type: object
            additionalProperties: {type: string}
      statusIntervalSeconds: {type: integer, minimum: 1, maximum: 4294967295}
      replicas: {type: integer, minimum: 1}
      logLevel: {type: string, minLength: 1}
      logFormat:
        enum: [text, json]
      resources:
        type: object
        additionalProperties: false
        properties:
          requests:
            type: object
            additionalProperties:
              type: [string, integer, number]
          limits:
            type: object
            additionalProperties:
              type: [string, integer, number]
      podSecurityContext: {type: object}
      extraEnv:
        type: array
        items:
          type: object
          required: [name]
      hostNetwork: {type: boolean}
      ports:
        type: object
        additionalProperties: false
        properties:
          webhook: {type: integer, minimum: 0, maximum: 65535}
          issuer: {type: integer, minimum: 1, maximum: 65535}
          ops: {type: integer, minimum: 1, maximum: 65535}
      priorityClassName: {type: string}
      nodeSelector:
        type: object
        additionalProperties: {type: string}
      tolerations:
        type: array
        items: {type: object}
      affinity: {type: object}
      topologySpreadConstraints:
        type: array
        items: {type: object}
      podLabels:
        type: object
        additionalProperties: {type: string}
      podAnnotations:
        type: object
        additionalProperties: {type: string}
  writerNamespaces:
    type: array
    uniqueItems: true
    items: {type: string, minLength: 1}
  defaultWriter:
    type: object
    additionalProperties: false
    properties:
      create: {type: boolean}
      annotations:
        type: object
        additionalProperties: {type: string}
      spec:
        type: object
        if: {minProperties: 1}
        then:
          required: [objectStore]
          additionalProperties: false
          properties:
            allowedStreams: {}
            chunks:
              type: object
              additionalProperties: false
              properties:
                maxAgeSeconds: {}
                maxBytes: {}
            encryption: {}
            image: {}
            objectStore:
              type: object
              required: [bucket]
              additionalProperties: false
              properties:
                account: {}
                archiveIntervalSeconds: {}
                bucket: {type: string, minLength: 3, maxLength: 63}
                caConfigMapRef: {}
                credentialsSecretRef: {}
                endpoint: {type: string, pattern: '^[hH][tT][tT][pP][sS]?://'}
                prefix: {}
                provider:
                  enum: [S3, GCS, Azure]
                recoveryWindowSeconds: {}
                region: {}
            pod:
              type: object
              additionalProperties: false
              properties:
                affinity: {}
                annotations: {}
                env: {}
                labels: {}
                nodeSelector: {}
                priorityClassName: {}
                securityContext: {}
                serviceAccountAnnotations: {}
                serviceAccountName: {}
                tolerations: {}
                topologySpreadConstraints: {}
            quotas:
              type: object
              additionalProperties: false
              properties:
                default: {}
                namespaces: {}
            replicas:
              enum: [1, 3, 5]
            resources: {}
            storage:
              type: object
              additionalProperties: false
              properties:
                deletionPolicy: {}
                size: {}
                storageClassName: {}
  injector:
    type: object
    additionalProperties: false
    properties:
      enabled: {type: boolean}
      failurePolicy:
        enum: [Fail, Ignore]
      timeoutSeconds: {type: integer, minimum: 1, maximum: 30}
      excludedNamespaces:
        type: array
        uniqueItems: true
        items: {type: string, minLength: 1}
      caBundle: {type: string, pattern: '^[A-Za-z0-9+/=]*$'}
  pki:
    type: object
    additionalProperties: false
    properties:
      trustDomain: {type: string, maxLength: 255, pattern: '^[a-z0-9._-]*$'}
      rootLifetimeSeconds: {type: integer, minimum: 7200, maximum: 4294967295}
      writerLifetimeSeconds: {type: integer, minimum: 360, maximum: 4294967295}
      podLifetimeSeconds: {type: integer, minimum: 360, maximum: 4294967295}
      userLifetimeSeconds: {type: integer, minimum: 360, maximum: 4294967295}
  clusterDomain: {type: string, pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$'}
  monitoring:
    type: object
    additionalProperties: false
    properties:
      podMonitor:
        type: object
        additionalProperties: false
        properties:
          enabled: {type: boolean}
          labels:
            type: object
            additionalProperties: {type: string}
      rules:
        type: object
        additionalProperties: false
        properties:
          enabled: {type: boolean}
          labels:
            type: object
            additionalProperties: {type: string}
          lagSeconds: {type: integer, minimum: 1}
          runbooks: {type: string, minLength: 1}
      dashboard:
        type: object
        additionalProperties: false
        properties:
          enabled: {type: boolean}
          labels:
            type: object
            additionalProperties: {type: string}
  networkPolicy:
    type: object
    additionalProperties: false
    properties:
      enabled: {type: boolean}
      apiServerPorts:
        type: array
        items: {type: integer, minimum: 1, maximum: 65535}
      apiServerCIDRs:
        type: array
        uniqueItems: true
        items: {type: string, minLength: 1}
      webhookFrom:
        type: array
        items: {type: object}
      dnsPorts:
        type: array
        minItems: 1
        items: {type: integer, minimum: 1, maximum: 65535}
      metricsFrom:
        type: array
        items: {type: object}
  selfTest:
    type: object
    additionalProperties: false
    properties:
      namespace: {type: string, minLength: 1, maxLength: 63}
      image:
        type: object
        additionalProperties: false
        properties:
          tag: {type: string}
          digest: {type: string, pattern: '^(sha256:[0-9a-f]{64})?$'}
  crds:
    type: object
    additionalProperties: false
    properties:
      upgrade: {type: boolean}
