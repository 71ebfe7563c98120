{{- if .Values.defaultWriter.create }}
{{- $spec := .Values.defaultWriter.spec }}
{{- $store := $spec.objectStore | default dict }}
{{- if not $store.bucket }}
{{- fail "set defaultWriter.spec.objectStore.bucket, or set defaultWriter.create=false and declare a Writer yourself" }}
{{- end }}
{{- $provider := $store.provider | default "S3" }}
{{- if ne (eq $provider "Azure") (not (empty $store.account)) }}
{{- fail "defaultWriter.spec.objectStore.account is required for the provider Azure, and not allowed for others" }}
{{- end }}
{{- if and $store.region (ne $provider "S3") }}
{{- fail "defaultWriter.spec.objectStore.region applies only to the provider S3; remove it" }}
{{- end }}
# The key is not part of the chart. The operator creates it once, so no rendering can change it.
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: default
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
  annotations:
    # The Writer keeps serving if the release is uninstalled, or no longer contains it.
    {{- $annotations := dict "helm.sh/resource-policy" "keep" "pyramid.dev/is-default-writer" "true" }}
    {{- $_ := set $annotations "argocd.argoproj.io/sync-options" "Prune=false,Delete=false" }}
    {{- $_ := set $annotations "kustomize.toolkit.fluxcd.io/prune" "disabled" }}
    {{- mergeOverwrite $annotations (.Values.defaultWriter.annotations | default dict) | toYaml | nindent 4 }}
spec:
  {{- if not (hasKey $spec "replicas") }}
  replicas: 3
  {{- end }}
  {{- if not (hasKey $spec "allowedStreams") }}
  allowedStreams:
    from: All
  {{- end }}
  {{- with $spec }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
