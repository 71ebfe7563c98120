# Generates the Consumer and Writer services with the plugins listed in go.mod.
version: v2
inputs:
  - directory: ../../../dataplane/protocol/proto
    types: [pyramid.v1.Consumer, pyramid.v1.Writer]
plugins:
  - local: [go, tool, protoc-gen-go]
    out: .
    opt: paths=source_relative
  - local: [go, tool, protoc-gen-go-grpc]
    out: .
    opt: paths=source_relative
