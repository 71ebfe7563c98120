apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  quotas:
    default:
      bytesPerSecond: 1Ki
      sharePercent: 1
    namespaces:
      - name: shop
        bytesPerSecond: 999999Gi
        sharePercent: 90
  objectStore:
    bucket: acme-events
