{{- /* With Ignore, a Pod may start without its pusher, which this policy would deny. */}}
{{- if and .Values.injector.enabled (eq .Values.injector.failurePolicy "Fail") }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: pyramid-pusher-present
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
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
    {{- include "pyramid.injectedPods" . | nindent 4 }}
  validations:
    - expression: >-
        has(object.spec.initContainers) &&
        object.spec.initContainers.exists(c, c.name == 'pyramid-pusher')
      message: >-
        the pod requests a pusher but has none; check that the webhook pyramid-sidecar-injector
        is installed
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: pyramid-pusher-present
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  policyName: pyramid-pusher-present
  validationActions: ["Deny"]
{{- end }}
