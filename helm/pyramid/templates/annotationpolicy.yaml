{{- if .Values.injector.enabled }}
# Warns about Pods with Pyramid annotations that do not trigger the webhook, which suggests a typo.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: pyramid-pod-annotations
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    matchPolicy: Equivalent
    resourceRules:
      - apiGroups: [""]
        apiVersions: ["v1"]
        operations: ["CREATE"]
        resources: ["pods"]
        scope: Namespaced
    namespaceSelector:
      {{- include "pyramid.injectedNamespaces" . | nindent 6 }}
  matchConditions:
    - name: asks-for-nothing
      expression: >-
        has(object.metadata.annotations) &&
        !('pyramid.dev/subscriptions' in object.metadata.annotations) &&
        !('pyramid.dev/append' in object.metadata.annotations) &&
        !('pyramid.dev/kafka' in object.metadata.annotations)
  validations:
    - expression: >-
        !object.metadata.annotations.exists(name,
        name.startsWith('pyramid.dev/') && name != 'pyramid.dev/inject')
      message: >-
        the pod has pyramid.dev annotations but gets no pusher: only pyramid.dev/subscriptions,
        pyramid.dev/append and pyramid.dev/kafka request one
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: pyramid-pod-annotations
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  policyName: pyramid-pod-annotations
  validationActions: ["Warn"]
{{- end }}
