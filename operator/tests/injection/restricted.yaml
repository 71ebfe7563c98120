# The Pod's own user settings are preserved.
apiVersion: v1
kind: Pod
metadata:
  name: projector
  labels:
    app: projector
  annotations:
    pyramid.dev/subscriptions: orders-projector
spec:
  securityContext:
    runAsNonRoot: true
    runAsUser: 1000
    fsGroup: 1000
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
