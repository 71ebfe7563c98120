# rejected by a rule: pod.labels must not contain labels that Pyramid or Kubernetes sets, such as app.kubernetes.io/name and pyramid.dev/writer
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {bucket: acme-events}
  pod: {labels: {app.kubernetes.io/instance: x}}
