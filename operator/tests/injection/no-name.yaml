# A Pod from a ReplicaSet, which has no name yet.
apiVersion: v1
kind: Pod
metadata:
  generateName: projector-6f5d9-
  ownerReferences:
    - apiVersion: apps/v1
      kind: ReplicaSet
      name: projector-6f5d9
      uid: 5a0d7c1e-7d0e-4c39-8d0e-0a1f2b3c4d5e
      controller: true
  labels:
    app: projector
  annotations:
    pyramid.dev/subscriptions: orders-projector
spec:
  containers:
    - name: app
      image: example.invalid/projector:1.0.0
