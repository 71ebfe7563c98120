{{- $pod := and .Values.injector.enabled (not (has .Values.selfTest.namespace (concat (list .Release.Namespace) .Values.injector.excludedNamespaces))) }}
{{- $stream := and .Values.defaultWriter.create (dig "objectStorage" "bucket" "" .Values.defaultWriter.spec) }}
{{- if or $pod $stream }}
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
{{- $roles := dict }}
{{- if $pod }}
{{- $_ := set $roles .Values.selfTest.namespace (list (dict "apiGroups" (list "") "resources" (list "pods") "verbs" (list "create"))) }}
{{- end }}
{{- if $stream }}
{{- $named := dict "apiGroups" (list "pyramid.dev") "resources" (list "streams") "resourceNames" (list "pyramid-self-test") "verbs" (list "get" "delete") }}
{{- $create := dict "apiGroups" (list "pyramid.dev") "resources" (list "streams") "verbs" (list "create") }}
{{- $known := dict "apiGroups" (list "") "resources" (list "configmaps") "resourceNames" (list "pyramid-bootstrap") "verbs" (list "get") }}
{{- $_ := set $roles .Release.Namespace (list $named $create $known) }}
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
    {{- include "pyramid.labelsWith" (list . (dict "app.kubernetes.io/name" "pyramid-self-test")) | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  serviceAccountName: pyramid-self-test
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  restartPolicy: Never
  activeDeadlineSeconds: 60
  securityContext:
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: self-test
      image: {{ include "pyramid.image" (dict "root" . "name" "pyramid-operator" "image" .Values.image) | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args:
        - self-test
        {{- if $pod }}
        - --pod-in={{ .Values.selfTest.namespace }}
        {{- end }}
        {{- if $stream }}
        - --stream-in={{ .Release.Namespace }}
        {{- end }}
      resources:
        requests:
          cpu: 10m
          memory: 32Mi
        limits:
          memory: 128Mi
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: ["ALL"]
      terminationMessagePolicy: FallbackToLogsOnError
      {{- if $stream }}
      volumeMounts:
        - name: token
          mountPath: /var/run/pyramid/token
          readOnly: true
        - name: identity
          mountPath: /var/run/pyramid/identity
      {{- end }}
  {{- if $stream }}
  volumes:
    # The test exchanges this token for a certificate, as a pusher does.
    - name: token
      projected:
        sources:
          - serviceAccountToken:
              audience: pyramid-issuer
              expirationSeconds: 600
              path: token
    # The volume is memory-backed so that the key never reaches a disk.
    - name: identity
      emptyDir:
        medium: Memory
        sizeLimit: 1Mi
  {{- end }}
  {{- with .Values.operator.nodeSelector }}
  nodeSelector:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.operator.tolerations }}
  tolerations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
