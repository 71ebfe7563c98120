apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  replicas: 3
  image: registry.example.com/pyramid-writer:0.1.0
  storage:
    size: 1Gi
    storageClassName: fast
    deletionPolicy: Delete
  chunks:
    maxBytes: 16Mi
    maxAgeSeconds: 600
  encryption:
    keySecretRef:
      name: billing-kek
  allowedStreams:
    from: All
  pod:
    nodeSelector:
      disk: nvme
    tolerations:
      - key: dedicated
        operator: Equal
        value: pyramid
        effect: NoSchedule
  resources:
    requests:
      cpu: 1
      memory: 512Mi
    limits:
      memory: 1.5Gi
  objectStore:
    bucket: acme-events
    prefix: production/billing
    region: eu-north-1
    endpoint: https://s3.example.com:9000
    credentialsSecretRef:
      name: acme-s3
    caConfigMapRef:
      name: acme-ca
