# The key-encryption keys. Each entry is a key number and 32 bytes, stored as base64.
apiVersion: external-secrets.io/v1
kind: ExternalSecret
metadata:
  name: events-kek
  namespace: pyramid-system
spec:
  refreshInterval: 5m
  secretStoreRef:
    kind: SecretStore
    name: events
  target:
    name: events-kek
    # The Secret outlives this object, and an entry that disappears from the store.
    creationPolicy: Orphan
    deletionPolicy: Retain
  data:
    - secretKey: "1"
      remoteRef:
        key: pyramid/events-kek-1
        decodingStrategy: Base64
---
apiVersion: external-secrets.io/v1
kind: ExternalSecret
metadata:
  name: events-bucket
  namespace: pyramid-system
spec:
  refreshInterval: 5m
  secretStoreRef:
    kind: SecretStore
    name: events
  target:
    name: events-bucket
  data:
    - secretKey: accessKeyId
      remoteRef:
        key: pyramid/events-bucket
        property: accessKeyId
    - secretKey: secretAccessKey
      remoteRef:
        key: pyramid/events-bucket
        property: secretAccessKey
