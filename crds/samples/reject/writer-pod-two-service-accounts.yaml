# rejected by a rule: pod.serviceAccountAnnotations cannot be combined with pod.serviceAccountName; annotate that service account yourself
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {bucket: acme-events}
  pod: {serviceAccountName: a, serviceAccountAnnotations: {a: b}}
