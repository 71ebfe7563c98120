# rejected by a rule: annotations of pyramid.dev, AppArmor and seccomp are not allowed here
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {bucket: acme-events}
  pod: {annotations: {pyramid.dev/append: unconfined}}
