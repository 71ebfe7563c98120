# An S3 server for evaluation, with the bucket "pyramid" at http://s3.pyramid-s3.svc:8333.
# Do not keep real data in it: it has one replica, no TLS and well-known keys, and it does not sync
# its writes.
apiVersion: v1
kind: Namespace
metadata:
  name: pyramid-s3
  labels:
    pod-security.kubernetes.io/enforce: baseline
---
apiVersion: v1
kind: Service
metadata:
  name: s3
  namespace: pyramid-s3
spec:
  selector: {app: s3}
  ports:
    - {name: s3, port: 8333}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: s3
  namespace: pyramid-s3
spec:
  serviceName: s3
  selector:
    matchLabels: {app: s3}
  template:
    metadata:
      labels: {app: s3}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # OpenShift refuses a fixed user and assigns one. Elsewhere, the image runs as root without capabilities.
      securityContext:
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: s3
          # This version honours conditional writes, which Pyramid needs.
          image: docker.io/chrislusf/seaweedfs:4.18
          command:
            - weed
            - server
            - -s3
            - -dir=/data
            # The master, the volume server and the filer have no authentication.
            - -ip=127.0.0.1
            - -s3.ip.bind=0.0.0.0
            - -s3.port.iceberg=0
            - -s3.iam=false
            - -volume.max=100
            - -master.volumeSizeLimitMB=256
            - -master.telemetry=false
          env:
            - {name: AWS_ACCESS_KEY_ID, value: pyramid}
            - {name: AWS_SECRET_ACCESS_KEY, value: pyramid-secret}
          # This creates the bucket, so the Pod is ready only once the bucket exists.
          startupProbe:
            exec:
              command:
                - sh
                - -c
                - |
                  # weed shell exits with 0 after an error, so only its output shows success.
                  buckets=$(printf 's3.bucket.create -name pyramid\ns3.bucket.list\n' | weed shell -master=127.0.0.1:9333)
                  case $buckets in *pyramid*size:*) ;; *) exit 1 ;; esac
            periodSeconds: 5
            timeoutSeconds: 60
            failureThreshold: 30
          readinessProbe:
            tcpSocket: {port: 8333}
            periodSeconds: 5
          resources:
            requests: {cpu: 50m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
