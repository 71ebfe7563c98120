# rejected by the schema: spec.pod.securityContext.runAsUser: Invalid value: 0
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {bucket: acme-events}
  pod: {securityContext: {runAsUser: 0}}
