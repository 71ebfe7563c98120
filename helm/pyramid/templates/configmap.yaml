apiVersion: v1
kind: ConfigMap
metadata:
  name: pyramid-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
data:
  settings.yaml: |
    checksum: {{ include "pyramid.checksum" . | quote }}
    {{- include "pyramid.settings" . | trim | nindent 4 }}
