# rejected by a rule: pod.priorityClassName must not be a system class, which could preempt the cluster's own Pods; create a PriorityClass
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  objectStore: {bucket: acme-events}
  pod: {priorityClassName: system-node-critical}
