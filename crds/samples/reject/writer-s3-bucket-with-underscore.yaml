# rejected by a rule: objectStorage.bucket may contain underscores only with the provider GCS
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {bucket: acme_events}
