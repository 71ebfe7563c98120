# rejected by a rule: objectStorage.region applies only to the provider S3
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {provider: GCS, bucket: events, region: eu}
