# rejected by a rule: at least one of streams and selector must be set
apiVersion: pyramid.dev/v1alpha1
kind: Subscription
metadata:
  name: orders-projector
spec: {}
