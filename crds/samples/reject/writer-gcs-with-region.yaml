# rejected by a rule: objectStore.region applies only to the provider S3
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {provider: GCS, bucket: events, region: eu}
