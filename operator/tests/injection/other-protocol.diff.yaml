- op: add
  path: /pod/spec/containers/app/ports
  value:
  - containerPort: 7410
    protocol: UDP
