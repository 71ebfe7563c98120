# `make lint` checks the .proto files against buf's standard rules and requires a comment on every
# RPC.
version: v2
lint:
  use: [STANDARD, COMMENT_RPC]
  except:
    # The pusher serves some of the Writer's RPCs with the same messages.
    - RPC_REQUEST_RESPONSE_UNIQUE
    # GetStream returns the resource, StreamInfo. Vote and PreVote share their response.
    - RPC_RESPONSE_STANDARD_NAME
    # The service name is part of every RPC path: pyramid.v1.Writer.
    - SERVICE_SUFFIX
  ignore_only:
    # Logs, docs and metrics use reasons and effects verbatim: TRIMMED, not REASON_TRIMMED.
    ENUM_VALUE_PREFIX: [pyramid/v1/types.proto]
    # Vote and PreVote share their request.
    RPC_REQUEST_STANDARD_NAME: [pyramid/v1/raft.proto]
