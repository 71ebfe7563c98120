# rejected by the schema: spec.writerRef.namespace: Invalid value: "shop/../other"
apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
spec:
  writerRef:
    name: billing
    namespace: shop/../other
