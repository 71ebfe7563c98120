# The operator's cluster-wide permissions. They exclude Secrets, StatefulSets and Roles.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: pyramid-operator
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
rules:
  - apiGroups: ["pyramid.dev"]
    resources: ["writers", "streams"]
    verbs: ["get", "list", "watch", "patch"]
  - apiGroups: ["pyramid.dev"]
    resources: ["subscriptions"]
    verbs: ["get", "list", "watch"]
  - apiGroups: ["pyramid.dev"]
    resources: ["writers/status", "streams/status", "subscriptions/status"]
    verbs: ["patch"]
  - apiGroups: [""]
    resources: ["namespaces"]
    verbs: ["get", "list", "watch"]
  # The issuer reads the Pod of a token.
  - apiGroups: [""]
    resources: ["pods"]
    verbs: ["get"]
  # The pushers' bootstrap configuration, one ConfigMap in each namespace that uses Pyramid.
  - apiGroups: [""]
    resources: ["configmaps"]
    verbs: ["list", "watch", "create", "patch"]
    resourceNames: ["pyramid-bootstrap"]
  - apiGroups: ["events.k8s.io"]
    resources: ["events"]
    verbs: ["create", "patch"]
  - apiGroups: ["authentication.k8s.io"]
    resources: ["tokenreviews"]
    verbs: ["create"]
  # The zones of the nodes that run Writers.
  - apiGroups: [""]
    resources: ["nodes"]
    verbs: ["list"]
  - apiGroups: ["storage.k8s.io"]
    resources: ["storageclasses"]
    verbs: ["get"]
  # The operator writes the webhook's CA bundle. This permission covers the whole configuration and
  # can thus lead to cluster-admin. It is not needed if injector.caBundle is set.
  - apiGroups: ["admissionregistration.k8s.io"]
    resources: ["mutatingwebhookconfigurations"]
    verbs: {{ .Values.injector.caBundle | empty | ternary (list "get" "list" "watch" "patch") (list "get") | toJson }}
    resourceNames: ["pyramid-sidecar-injector"]
---
# The permissions for running Writers. They are only bound in namespaces that allow Writers.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: pyramid-operator-writer-namespace
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
rules:
  - apiGroups: ["apps"]
    resources: ["statefulsets"]
    verbs: ["get", "list", "watch", "create", "patch", "delete"]
  # There is no delete permission, because a Secret may hold the only key to a bucket. Owned Secrets
  # are removed by garbage collection.
  - apiGroups: [""]
    resources: ["services", "serviceaccounts"]
    verbs: ["get", "list", "watch", "create", "patch"]
  - apiGroups: [""]
    resources: ["secrets"]
    verbs: ["get", "create", "patch"]
  # The CA certificates of object stores.
  - apiGroups: [""]
    resources: ["configmaps"]
    verbs: ["get"]
  - apiGroups: [""]
    resources: ["persistentvolumeclaims"]
    verbs: ["get", "patch", "delete"]
  - apiGroups: ["policy"]
    resources: ["poddisruptionbudgets"]
    verbs: ["get", "create", "patch"]
  - apiGroups: ["networking.k8s.io"]
    resources: ["networkpolicies"]
    verbs: {{ .Values.networkPolicy.enabled | ternary (list "get" "create" "patch") (list "get" "delete") | toJson }}
  # Pods are only created as a dry run. The right to create StatefulSets implies this one.
  - apiGroups: [""]
    resources: ["pods"]
    verbs: ["create"]
  # Pods are evicted rather than deleted, so that disruption budgets are respected.
  - apiGroups: [""]
    resources: ["pods/eviction"]
    verbs: ["create"]
