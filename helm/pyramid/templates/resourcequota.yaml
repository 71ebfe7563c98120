{{- if hasPrefix "system-" .Values.operator.priorityClassName }}
# GKE admits Pods with a system priority only in a namespace that has a quota for them. The number
# is not meant as a limit.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: pyramid-critical-pods
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  hard:
    pods: 1G
  scopeSelector:
    matchExpressions:
      - scopeName: PriorityClass
        operator: In
        values: [{{ .Values.operator.priorityClassName | quote }}]
{{- end }}
