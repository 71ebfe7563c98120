# rejected by the schema: spec.pod.securityContext.runAsUser: Invalid value: 0
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {bucket: acme-events}
  pod: {securityContext: {runAsUser: 0}}
