# rejected by a rule: pod.serviceAccountAnnotations cannot be combined with pod.serviceAccountName; annotate that service account yourself
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {bucket: acme-events}
  pod: {serviceAccountName: a, serviceAccountAnnotations: {a: b}}
