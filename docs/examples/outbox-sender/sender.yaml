# Sends the outbox rows that Jobs leave behind. The injected pusher does the work.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-sender
spec:
  selector:
    matchLabels:
      app: outbox-sender
  template:
    metadata:
      labels:
        app: outbox-sender
      # Copy these annotations from the Job, and pyramid.dev/outbox-url if the Job has it.
      annotations:
        pyramid.dev/outbox: orders
        pyramid.dev/outbox-secret: shop-db-app,shop-db-ca
    spec:
      # Use the Job's service account, which may append to the Streams and read them.
      serviceAccountName: default
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      containers:
        # A Pod needs a container besides its sidecars. This container only sleeps.
        - name: idle
          image: registry.k8s.io/pause:3.10
          resources:
            requests: {cpu: 1m, memory: 16Mi}
            limits: {cpu: 100m, memory: 16Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
