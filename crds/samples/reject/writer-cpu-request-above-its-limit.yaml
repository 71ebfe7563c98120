# rejected by a rule: resources.requests.cpu must not exceed resources.limits.cpu
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  resources:
    requests:
      cpu: 1
    limits:
      cpu: 999m
  objectStore:
    bucket: acme-events
