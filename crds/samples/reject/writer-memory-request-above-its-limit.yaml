# rejected by a rule: resources.requests.memory must not exceed resources.limits.memory
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  resources:
    requests:
      memory: 1025Mi
    limits:
      memory: 1Gi
  objectStore:
    bucket: acme-events
