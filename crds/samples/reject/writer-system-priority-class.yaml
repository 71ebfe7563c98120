# rejected by a rule: scheduling.priorityClassName must not be a system class, which could preempt the cluster's own Pods; create a PriorityClass
apiVersion: pyramid.dev/v1alpha1
kind: Writer
metadata:
  name: billing
spec:
  objectStorage: {bucket: acme-events}
  scheduling: {priorityClassName: system-node-critical}
