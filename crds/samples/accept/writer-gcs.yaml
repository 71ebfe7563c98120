apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {provider: GCS, bucket: acme_events.eu}
