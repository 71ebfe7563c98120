# The operator's permissions in its own namespace: the CA Secret and the lease.
# Writers may run here too, so the operator can also read and change all other Secrets in it.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: pyramid-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: ["secrets"]
    verbs: ["get", "list", "watch", "patch"]
    resourceNames: ["pyramid-ca"]
  - apiGroups: ["coordination.k8s.io"]
    resources: ["leases"]
    verbs: ["get", "update"]
    resourceNames: ["pyramid-operator"]
  # The create verb cannot be restricted by resource name.
  - apiGroups: [""]
    resources: ["secrets"]
    verbs: ["create"]
  - apiGroups: ["coordination.k8s.io"]
    resources: ["leases"]
    verbs: ["create"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: pyramid-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: pyramid-operator
subjects:
  - kind: ServiceAccount
    name: pyramid-operator
    namespace: {{ .Release.Namespace }}
