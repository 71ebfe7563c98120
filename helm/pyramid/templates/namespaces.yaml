{{- range .Values.createNamespaces }}
---
apiVersion: v1
kind: Namespace
metadata:
  name: {{ . }}
  labels:
    {{- include "pyramid.labels" $ | nindent 4 }}
  annotations:
    # Deleting the namespace would delete the volumes and keys of its Writers.
    helm.sh/resource-policy: keep
{{- end }}
