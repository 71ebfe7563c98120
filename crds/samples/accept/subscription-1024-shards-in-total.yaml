apiVersion: pyramid.dev/v1
kind: Subscription
metadata:
  name: orders-projector
spec:
  streams:
    - name: orders-0
    - name: orders-1
    - name: orders-2
    - name: orders-3
    - name: orders-4
    - name: orders-5
    - name: orders-6
    - name: orders-7
    - name: orders-8
    - name: orders-9
    - name: orders-10
    - name: orders-11
    - name: orders-12
    - name: orders-13
    - name: orders-14
    - name: orders-15
  delivery:
    shards: 64
