{{- if .Values.injector.enabled }}
# Unless injector.caBundle is set, the operator writes caBundle and must be its only field manager.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: pyramid-sidecar-injector
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
  annotations:
    # AKS would add terms to the namespaceSelector, with which every upgrade would conflict.
    admissions.enforcer/disabled: "true"
webhooks:
  - name: inject.pyramid.dev
    admissionReviewVersions: ["v1"]
    sideEffects: None
    failurePolicy: {{ .Values.injector.failurePolicy }}
    reinvocationPolicy: IfNeeded
    matchPolicy: Equivalent
    timeoutSeconds: {{ .Values.injector.timeoutSeconds }}
    clientConfig:
      {{- with .Values.injector.caBundle }}
      caBundle: {{ . }}
      {{- end }}
      service:
        name: pyramid-operator
        namespace: {{ .Release.Namespace }}
        path: /inject
        port: 443
    rules:
      - apiGroups: [""]
        apiVersions: ["v1"]
        operations: ["CREATE"]
        resources: ["pods"]
        scope: Namespaced
    namespaceSelector:
      {{- include "pyramid.injectedNamespaces" . | nindent 6 }}
    # The API server evaluates these itself, so Pods without the annotations never wait for Pyramid.
    matchConditions:
      {{- include "pyramid.injectedPods" . | nindent 6 }}
{{- end }}
