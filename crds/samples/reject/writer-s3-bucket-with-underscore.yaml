# rejected by a rule: objectStore.bucket may contain underscores only with the provider GCS
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {bucket: acme_events}
