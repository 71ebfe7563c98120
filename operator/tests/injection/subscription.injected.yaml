outcome: injected
warnings: []
pod:
  apiVersion: v1
  kind: Pod
  metadata:
    name: projector
    labels:
      app: projector
      pyramid.dev/injected: "true"
    annotations:
      pyramid.dev/subscriptions: orders-projector
      pyramid.dev/injected-by: 0.1.0/a68e778e
      cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: pyramid-identity,pyramid-no-token
  spec:
    containers:
    - name: app
      image: example.invalid/projector:1.0.0
      env:
      - name: PYRAMID_PUSHER
        value: http://127.0.0.1:7410
    initContainers:
    - name: pyramid-pusher
      image: example.invalid/pyramid-pusher:0.1.0
      imagePullPolicy: IfNotPresent
      restartPolicy: Always
      args:
      - run
      env:
      - name: PYRAMID_POD_NAME
        valueFrom:
          fieldRef:
            fieldPath: metadata.name
      - name: PYRAMID_POD_NAMESPACE
        valueFrom:
          fieldRef:
            fieldPath: metadata.namespace
      - name: PYRAMID_POD_UID
        valueFrom:
          fieldRef:
            fieldPath: metadata.uid
      - name: PYRAMID_SUBSCRIPTIONS
        value: orders-projector
      - name: PYRAMID_LOCAL_LISTEN
        value: 127.0.0.1:7410
      - name: PYRAMID_OPS_LISTEN
        value: "[::]:7411"
      - name: PYRAMID_GRACE_SECONDS
        value: "30"
      - name: PYRAMID_READINESS
        value: Handler
      - name: PYRAMID_LOG
        value: info
      ports:
      - name: pyramid-ops
        containerPort: 7411
      startupProbe:
        httpGet:
          path: /startupz
          port: 7411
        periodSeconds: 1
        timeoutSeconds: 3
        failureThreshold: 60
      livenessProbe:
        httpGet:
          path: /healthz
          port: 7411
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe:
        httpGet:
          path: /readyz
          port: 7411
        periodSeconds: 5
        timeoutSeconds: 3
        failureThreshold: 3
      lifecycle:
        preStop:
          exec:
            command:
            - /pyramid-pusher
            - stop-pushes
      resources:
        limits:
          memory: 128Mi
        requests:
          cpu: 20m
          memory: 32Mi
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        runAsNonRoot: true
        capabilities:
          drop:
          - ALL
        seccompProfile:
          type: RuntimeDefault
      terminationMessagePolicy: FallbackToLogsOnError
      volumeMounts:
      - name: pyramid-bootstrap
        mountPath: /etc/pyramid/bootstrap
        readOnly: true
      - name: pyramid-token
        mountPath: /var/run/pyramid/token
        readOnly: true
      - name: pyramid-identity
        mountPath: /var/run/pyramid/identity
      - name: pyramid-no-token
        mountPath: /var/run/secrets/kubernetes.io/serviceaccount
        readOnly: true
    volumes:
    - name: pyramid-bootstrap
      configMap:
        name: pyramid-bootstrap
        optional: true
    - name: pyramid-token
      projected:
        sources:
        - serviceAccountToken:
            audience: pyramid-issuer
            expirationSeconds: 3600
            path: token
    - name: pyramid-identity
      emptyDir:
        medium: Memory
        sizeLimit: 1Mi
    - name: pyramid-no-token
      emptyDir: {}
