{{- $pod := and .Values.injector.enabled (not (has .Values.selfTest.namespace (concat (list .Release.Namespace) .Values.injector.excludedNamespaces))) }}
{{- $stream := .Values.defaultWriter.create }}
# Resources for `helm test`. They only exist during the test, except for the Pod, which keeps its
# log.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: pyramid-self-test
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-weight: "-3"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- $rules := list
  (dict "apiGroups" (list "apps") "resources" (list "deployments") "resourceNames" (list "pyramid-operator") "verbs" (list "get"))
  (dict "apiGroups" (list "") "resources" (list "configmaps") "resourceNames" (list "pyramid-bootstrap" "pyramid-operator") "verbs" (list "get"))
  (dict "apiGroups" (list "") "resources" (list "serviceaccounts/token") "resourceNames" (list "pyramid-self-test") "verbs" (list "create"))
  (dict "apiGroups" (list "pyramid.dev") "resources" (list "writers" "streams" "subscriptions") "verbs" (list "get" "list"))
  (dict "apiGroups" (list "monitoring.coreos.com") "resources" (list "podmonitors" "prometheusrules") "resourceNames" (list "pyramid" "pyramid-writer") "verbs" (list "get"))
}}
{{- if $stream }}
{{- $rules = append $rules (dict "apiGroups" (list "pyramid.dev") "resources" (list "streams") "verbs" (list "create")) }}
{{- $rules = append $rules (dict "apiGroups" (list "pyramid.dev") "resources" (list "streams") "resourceNames" (list "pyramid-install-check") "verbs" (list "delete")) }}
{{- end }}
{{- $roles := dict .Release.Namespace $rules }}
{{- if $pod }}
{{- $_ := set $roles .Values.selfTest.namespace (list (dict "apiGroups" (list "") "resources" (list "pods") "verbs" (list "create"))) }}
{{- end }}
{{- range $namespace, $rules := $roles }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: pyramid-self-test
  namespace: {{ $namespace }}
  labels:
    {{- include "pyramid.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-weight: "-2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
rules:
  {{- toYaml $rules | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: pyramid-self-test
  namespace: {{ $namespace }}
  labels:
    {{- include "pyramid.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: pyramid-self-test
subjects:
  - kind: ServiceAccount
    name: pyramid-self-test
    namespace: {{ $.Release.Namespace }}
{{- end }}
---
apiVersion: v1
kind: Pod
metadata:
  name: pyramid-self-test
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "pyramid.podLabels" (list . (dict "app.kubernetes.io/name" "pyramid-self-test") .Values.operator.podLabels) | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
    {{- include "pyramid.podAnnotations" .Values.operator.podAnnotations | nindent 4 }}
spec:
  serviceAccountName: pyramid-self-test
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  restartPolicy: Never
  # This is the default timeout of `helm test`.
  activeDeadlineSeconds: 300
  securityContext:
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: install-check
      image: {{ include "pyramid.image" (dict "root" . "name" "pyramid" "image" .Values.selfTest.image) | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args:
        - install-check
        - --service-account=pyramid-self-test
        - --wait=3m
        {{- if $pod }}
        - --injected-namespace={{ .Values.selfTest.namespace }}
        {{- end }}
        {{- if $stream }}
        - --round-trip
        {{- end }}
      env:
        - name: XDG_CACHE_HOME
          value: /cache
      {{- /* A quota or LimitRange that admits the operator then also admits this Pod. */}}
      {{- with .Values.operator.resources }}
      resources:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: ["ALL"]
      terminationMessagePolicy: FallbackToLogsOnError
      volumeMounts:
        - name: cache
          mountPath: /cache
  volumes:
    # Holds the test's certificate. It is memory-backed so that the key never reaches a disk.
    - name: cache
      emptyDir:
        medium: Memory
        sizeLimit: 1Mi
  {{- with .Values.operator.nodeSelector }}
  nodeSelector:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.operator.tolerations }}
  tolerations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
