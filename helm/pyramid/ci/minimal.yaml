# Sets only a bucket.
defaultWriter:
  spec:
    objectStore:
      bucket: acme-events
