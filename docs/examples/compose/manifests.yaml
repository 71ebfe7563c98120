apiVersion: pyramid.dev/v1
kind: Stream
metadata: {name: orders}
---
apiVersion: pyramid.dev/v1
kind: Subscription
metadata: {name: billing}
spec:
  streams: [{name: orders}]
---
apiVersion: pyramid.dev/v1
kind: Subscription
metadata: {name: search}
spec:
  streams: [{name: orders}]
  target: {protocol: HTTP, port: 8081}
