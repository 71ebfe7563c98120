apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: billing-writer
  namespace: shop
  uid: s1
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
  replicas: 1
  serviceName: billing-writer-peers
  podManagementPolicy: Parallel
  updateStrategy:
    type: OnDelete
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: pyramid-writer
      app.kubernetes.io/instance: billing
  template:
    metadata:
      labels:
        app.kubernetes.io/name: pyramid-writer
        app.kubernetes.io/instance: billing
        app.kubernetes.io/part-of: pyramid
        pyramid.dev/writer: billing
        istio.io/dataplane-mode: none
        kuma.io/sidecar-injection: disabled
        sidecar.istio.io/inject: "false"
      annotations:
        consul.hashicorp.com/connect-inject: "false"
        linkerd.io/inject: disabled
    spec:
      serviceAccountName: billing-writer
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      imagePullSecrets:
        - name: registry
      nodeSelector:
        disk: fast
      tolerations:
        - {key: only, operator: Exists}
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: pyramid-writer
              app.kubernetes.io/instance: billing
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: pyramid-writer
              app.kubernetes.io/instance: billing
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: pyramid-writer
                    app.kubernetes.io/instance: billing
      containers:
        - name: writer
          image: example.com/writer:2
          imagePullPolicy: Never
          env:
            - {name: PYRAMID_DATA_DIR, value: "/var/lib/pyramid"}
            - {name: PYRAMID_LISTEN, value: "[::]:7400"}
            - {name: PYRAMID_RAFT_LISTEN, value: "[::]:7401"}
            - {name: PYRAMID_ADMIN_LISTEN, value: "[::]:7402"}
            - {name: PYRAMID_OPS_LISTEN, value: "[::]:7403"}
            - {name: PYRAMID_TLS, value: "/etc/pyramid/tls"}
            - {name: PYRAMID_KEK_FILE, value: "/etc/pyramid/kek"}
            - {name: PYRAMID_CONFIRM_NEW_KEYS, value: "true"}
            - {name: PYRAMID_OBJECT_STORE, value: "s3://acme-events"}
            - {name: PYRAMID_STORE_PREFIX, value: "events"}
            - {name: PYRAMID_STORE_ENDPOINT, value: "https://s3.example.com"}
            - {name: PYRAMID_STORE_REGION, value: "eu-north-1"}
            - {name: PYRAMID_STORE_CREDENTIALS, value: "/etc/pyramid/store"}
            - {name: PYRAMID_STORE_CA, value: "/etc/pyramid/store-ca/ca.crt"}
            - {name: PYRAMID_CHUNK_BYTES, value: "1572864"}
            - {name: PYRAMID_CHUNK_AGE, value: "600s"}
            - {name: PYRAMID_MAX_WAL_BYTES, value: "34359738368"}
            - {name: PYRAMID_CHUNK_URL_LIFETIME, value: "300s"}
            - {name: PYRAMID_LOG_FORMAT, value: "json"}
            - {name: PYRAMID_INSTANCE_ID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
          ports:
            - {name: client, containerPort: 7400, protocol: TCP}
            - {name: raft, containerPort: 7401, protocol: TCP}
            - {name: admin, containerPort: 7402, protocol: TCP}
            - {name: ops, containerPort: 7403, protocol: TCP}
          startupProbe:
            httpGet: {path: /startupz, port: ops, scheme: HTTP}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /healthz, port: ops, scheme: HTTP}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: ops, scheme: HTTP}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 5
          resources:
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: data, mountPath: /var/lib/pyramid}
            - {name: tls, mountPath: /etc/pyramid/tls, readOnly: true}
            - {name: kek, mountPath: /etc/pyramid/kek, readOnly: true}
            - {name: store, mountPath: /etc/pyramid/store, readOnly: true}
            - {name: store-ca, mountPath: /etc/pyramid/store-ca, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: billing-writer-tls, defaultMode: 288}
        - name: kek
          secret: {secretName: acme-key, defaultMode: 288}
        - name: store
          secret: {secretName: acme-s3, defaultMode: 288}
        - name: store-ca
          configMap: {name: acme-ca, defaultMode: 288}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {velero.io/exclude-from-backup: "true"}
      spec:
        accessModes: [ReadWriteOnce]
        storageClassName: fast
        resources:
          requests: {storage: 5Gi}
