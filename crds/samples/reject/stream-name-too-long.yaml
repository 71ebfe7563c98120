# rejected by the schema: metadata.name: Too long: may not be more than 63
apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa
