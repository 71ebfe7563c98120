{{- if .Values.monitoring.podMonitor.enabled }}
{{- $monitors := list
  (dict "name" "pyramid-operator" "port" "ops" "label" "app.kubernetes.io/name" "value" "pyramid-operator")
  (dict "name" "pyramid-writer" "port" "ops" "label" "app.kubernetes.io/name" "value" "pyramid-writer")
  (dict "name" "pyramid-pusher" "port" "pyramid-ops" "label" "pyramid.dev/injected" "value" "true") }}
{{- range $monitors }}
---
# Pods are scraped individually: each Writer replica has its own metrics, and pushers have no
# Service.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "pyramid.labelsWith" (list $ $.Values.monitoring.podMonitor.labels) | nindent 4 }}
spec:
  namespaceSelector:
    any: true
  selector:
    matchLabels:
      {{ .label }}: {{ .value | quote }}
  podMetricsEndpoints:
    - port: {{ .port }}
      path: /metrics
      {{- if eq .name "pyramid-operator" }}
      # The operator's series carry the namespaces of the objects, not its own.
      honorLabels: true
      {{- end }}
      # Each program shows its metrics only to a client that knows the UID of its Pod.
      relabelings:
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_uid]
          targetLabel: __param_pod_uid
{{- end }}
{{- end }}
