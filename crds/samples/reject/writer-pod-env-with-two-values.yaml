# rejected by a rule: a variable in pod.env cannot have both value and valueFrom
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {bucket: acme-events}
  pod: {env: [{name: A, value: x, valueFrom: {secretKeyRef: {name: a, key: b}}}]}
