# `make lint` checks the .proto files against buf's standard rules and requires a comment on every
# RPC. The exceptions would force renames of identifiers that are in use.
version: v2
lint:
  use: [STANDARD, COMMENT_RPC]
  except:
    # Logs, docs and metrics use the values verbatim: TRIMMED, not REASON_TRIMMED.
    - ENUM_VALUE_PREFIX
    # The pusher serves some of the Writer's RPCs with the same messages.
    - RPC_REQUEST_RESPONSE_UNIQUE
    # Vote and PreVote share their messages, and every RPC describes a stream as StreamInfo.
    - RPC_REQUEST_STANDARD_NAME
    - RPC_RESPONSE_STANDARD_NAME
    # The service name is part of every RPC path: pyramid.v1.Writer.
    - SERVICE_SUFFIX
