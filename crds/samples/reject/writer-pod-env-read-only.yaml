# rejected by a rule: pod.env must not set AWS_ENDPOINT_URL, AWS_ENDPOINT_URL_S3 or a PYRAMID_ variable other than PYRAMID_LOG; use the fields of the Writer
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {bucket: acme-events}
  pod: {env: [{name: PYRAMID_READ_ONLY, value: x}]}
