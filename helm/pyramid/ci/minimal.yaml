# Sets only a bucket.
defaultWriter:
  spec:
    objectStorage:
      bucket: acme-events
