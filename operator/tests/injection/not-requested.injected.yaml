outcome: not requested
warnings: []
pod:
  apiVersion: v1
  kind: Pod
  metadata:
    name: projector
    labels:
      app: projector
    annotations:
      example.org/team: shop
      pyramid.dev/readiness: nonsense
  spec:
    containers:
    - name: app
      image: example.invalid/projector:1.0.0
