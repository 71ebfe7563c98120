# rejected by a rule: annotations of pyramid.dev, AppArmor and seccomp are not allowed here
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {bucket: acme-events}
  pod: {annotations: {pyramid.dev/append: unconfined}}
