# rejected by a rule: objectStore.bucket is an Azure container, and must not contain dots or consecutive hyphens
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {provider: Azure, account: acme, bucket: events.eu}
