# Appends ten numbered orders per second through the Pod's pusher, each exactly once. A replacement
# Pod continues with the next number.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders-producer
spec:
  replicas: 1
  # Two producers with the same name would fence each other.
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app: orders-producer
  template:
    metadata:
      labels:
        app: orders-producer
      annotations:
        pyramid.dev/append: orders
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: producer
          image: localhost/pyramid-orders:0.1.0
          args: ["produce", "--stream", "orders", "--producer", "orders-producer", "--rate", "10"]
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 64Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
