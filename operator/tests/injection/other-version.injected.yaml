outcome: present
warnings:
- >-
  the pod already has a pusher injected by 0.0.9/00000000 and keeps it; to use
  the current version, remove annotation pyramid.dev/injected-by and container
  pyramid-pusher
pod:
  apiVersion: v1
  kind: Pod
  metadata:
    name: projector
    labels:
      app: projector
    annotations:
      pyramid.dev/subscriptions: orders-projector
      pyramid.dev/injected-by: 0.0.9/00000000
  spec:
    initContainers:
    - name: pyramid-pusher
      image: example.invalid/pyramid-pusher:0.0.9
      restartPolicy: Always
    containers:
    - name: app
      image: example.invalid/projector:1.0.0
