apiVersion: pyramid.dev/v1
kind: Stream
metadata: {name: orders}
---
apiVersion: pyramid.dev/v1
kind: Subscription
metadata: {name: orders-projector}
spec:
  streams: [{name: orders}]
  delivery: {mode: Exclusive}  # One Pod at a time receives the stream.
  target: {protocol: HTTP, port: 8081}
