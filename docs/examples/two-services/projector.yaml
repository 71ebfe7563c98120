# The second service. It runs ../recipes/projection.py, which adds up the orders of each customer.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: projector
spec:
  selector:
    matchLabels: {app: projector}
  template:
    metadata:
      labels: {app: projector}
      annotations:
        pyramid.dev/subscriptions: orders-projector
    spec:
      automountServiceAccountToken: false
      containers:
        - name: projector
          image: localhost/projector:1
          env:
            - name: DATABASE_URL
              valueFrom:
                secretKeyRef: {name: projector-db, key: uri}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
