---
apiVersion: v1
kind: PersistentVolume
metadata:
  name: "{node}-{volume}"
spec:
  capacity:
    storage: 16Gi
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: local
  local:
    path: "{path}"
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions:
            - key: kubernetes.io/hostname
              operator: In
              values: ["{node}"]
