outcome: not requested
warnings: []
pod:
  apiVersion: v1
  kind: Pod
  spec:
    containers:
    - name: app
