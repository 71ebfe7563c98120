# rejected by the schema: metadata.name: Invalid value: "bill.ing"
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: bill.ing
spec:
  objectStore:
    bucket: acme-events
