# Appends each line of a file as a record and exits, which also stops the Pod's pusher. Because of
# --producer, a retried Pod writes no duplicates.
apiVersion: v1
kind: ConfigMap
metadata:
  name: orders-append
data:
  orders.txt: |
    tea
    coffee
---
apiVersion: batch/v1
kind: Job
metadata:
  name: orders-append
spec:
  backoffLimit: 10
  template:
    metadata:
      annotations:
        pyramid.dev/append: orders
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: append
          image: localhost/pyramid:0.1.0
          args: ["stream", "append", "orders", "--file", "/input/orders.txt", "--producer", "orders-append"]
          volumeMounts:
            - {name: input, mountPath: /input}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 64Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
      volumes:
        - name: input
          configMap: {name: orders-append}
