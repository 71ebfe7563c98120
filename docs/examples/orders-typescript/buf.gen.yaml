# Generates the Consumer service.
version: v2
inputs:
  - directory: ../../../dataplane/protocol/proto
    types: [pyramid.v1.Consumer]
plugins:
  - local: protoc-gen-ts_proto
    out: .
    # Node.js runs no `enum`.
    opt: [enumsAsLiterals=true, env=node, importSuffix=.ts, outputServices=grpc-js]
