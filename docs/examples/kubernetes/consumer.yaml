# The sample application. Its database is deleted with the Pod and refilled by the next one.
# To see what it has received, run:
#   kubectl exec deploy/orders-projector -c orders -- /orders check --database /data/orders.db
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders-projector
spec:
  replicas: 1
  selector:
    matchLabels:
      app: orders-projector
  template:
    metadata:
      labels:
        app: orders-projector
      annotations:
        pyramid.dev/subscriptions: orders-projector
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: orders
          image: localhost/pyramid-orders:0.1.0
          args: ["--database", "/data/orders.db"]
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - {name: data, mountPath: /data}
      volumes:
        # A persistent volume also needs securityContext.fsGroup, except on OpenShift.
        - name: data
          emptyDir: {}
