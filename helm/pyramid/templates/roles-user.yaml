# Roles for users, which aggregate into the default "view", "edit" and "admin" roles.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: pyramid-view
  labels:
    {{- include "pyramid.labelsWith" (list . (dict "rbac.authorization.k8s.io/aggregate-to-view" "true" "rbac.authorization.k8s.io/aggregate-to-edit" "true" "rbac.authorization.k8s.io/aggregate-to-admin" "true")) | nindent 4 }}
rules:
  - apiGroups: ["pyramid.dev"]
    resources: ["writers", "streams", "subscriptions"]
    verbs: ["get", "list", "watch"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: pyramid-edit
  labels:
    {{- include "pyramid.labelsWith" (list . (dict "rbac.authorization.k8s.io/aggregate-to-edit" "true" "rbac.authorization.k8s.io/aggregate-to-admin" "true")) | nindent 4 }}
rules:
  - apiGroups: ["pyramid.dev"]
    resources: ["streams", "subscriptions"]
    verbs: ["create", "delete", "deletecollection", "patch", "update"]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: pyramid-admin
  labels:
    {{- include "pyramid.labelsWith" (list . (dict "rbac.authorization.k8s.io/aggregate-to-admin" "true")) | nindent 4 }}
rules:
  - apiGroups: ["pyramid.dev"]
    resources: ["writers"]
    verbs: ["create", "delete", "deletecollection", "patch", "update"]
  - apiGroups: ["pyramid.dev"]
    resources: ["writers/scale"]
    verbs: ["get", "patch", "update"]
---
# Lets the `pyramid` CLI append and read as the service account "default" of a namespace, for users
# who should not have "edit" there. Bind it in that namespace. A user can also request a token for
# the API server, so never grant this for all service accounts.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: pyramid-use
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: ["configmaps"]
    resourceNames: ["pyramid-bootstrap"]
    verbs: ["get"]
  - apiGroups: [""]
    resources: ["serviceaccounts/token"]
    resourceNames: ["default"]
    verbs: ["create"]
---
# Lets the CLI reach Writers and the issuer through the API server. Bind it in the release namespace
# and in every Writer namespace. It applies to all Pods there, so keep other workloads out of them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: pyramid-connect
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: ["pods"]
    verbs: ["list"]
  - apiGroups: [""]
    resources: ["pods/portforward"]
    verbs: ["get", "create"]
