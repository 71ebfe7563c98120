{{/*
The labels of all objects in the chart.
*/}}
{{- define "pyramid.labels" -}}
{{- include "pyramid.labelsWith" (list .) }}
{{- end }}

{{/*
The common labels merged with additional ones. Takes a list of the root context and label maps. The
first value of a label wins, because YAML does not allow duplicate keys.
*/}}
{{- define "pyramid.labelsWith" -}}
{{- $root := first . }}
{{- $chart := printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" }}
{{- $labels := dict "app.kubernetes.io/part-of" "pyramid" "helm.sh/chart" $chart }}
{{- $_ := set $labels "app.kubernetes.io/managed-by" $root.Release.Service }}
{{- $_ := set $labels "app.kubernetes.io/version" $root.Chart.AppVersion }}
{{- range append (rest .) $root.Values.commonLabels }}
{{- $labels = merge $labels . }}
{{- end }}
{{- toYaml $labels }}
{{- end }}

{{/*
The labels of a Pod. Takes the same list as "pyramid.labelsWith". The defaults keep service meshes
out: a strict proxy would refuse the API server and the pushers, and a hook with one may never end.
*/}}
{{- define "pyramid.podLabels" -}}
{{- $noMesh := dict "sidecar.istio.io/inject" "false" "istio.io/dataplane-mode" "none" "kuma.io/sidecar-injection" "disabled" }}
{{- include "pyramid.labelsWith" (append . $noMesh) }}
{{- end }}

{{/*
The annotations of a Pod. Takes a map, and adds the defaults that keep other meshes out.
*/}}
{{- define "pyramid.podAnnotations" -}}
{{- $noMesh := dict "linkerd.io/inject" "disabled" "consul.hashicorp.com/connect-inject" "false" }}
{{- mergeOverwrite $noMesh (. | default dict) | toYaml }}
{{- end }}

{{/*
The selector labels of the operator's Pods. They are immutable.
*/}}
{{- define "pyramid.operatorSelector" -}}
app.kubernetes.io/name: pyramid-operator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/*
The webhook port. With host networking, the kubelet already uses 10250.
*/}}
{{- define "pyramid.webhookPort" -}}
{{ .Values.operator.ports.webhook | default (.Values.operator.hostNetwork | ternary 10260 10250) | int }}
{{- end }}

{{/*
An image reference. Takes a dictionary with the context "root", the "name" of the image, and its
values "image".
*/}}
{{- define "pyramid.image" -}}
{{- if .image.digest -}}
{{ .root.Values.image.registry }}/{{ .name }}@{{ .image.digest }}
{{- else -}}
{{ .root.Values.image.registry }}/{{ .name }}:{{ .image.tag | default .root.Values.image.tag | default .root.Chart.AppVersion }}
{{- end }}
{{- end }}

{{/*
The names in a list of references, as a JSON list.
*/}}
{{- define "pyramid.secretNames" -}}
{{- $names := list }}
{{- range . }}
{{- $names = append $names .name }}
{{- end }}
{{- $names | toJson }}
{{- end }}

{{/*
The namespaces in which Writers may run, as a JSON list. It is just "*" if the wildcard is set.
*/}}
{{- define "pyramid.writerNamespaces" -}}
{{- if has "*" .Values.writerNamespaces -}}
{{ list "*" | toJson }}
{{- else -}}
{{ prepend .Values.writerNamespaces .Release.Namespace | uniq | toJson }}
{{- end }}
{{- end }}

{{/*
The namespace selector for injection, shared by the webhook and the admission policy.
*/}}
{{- define "pyramid.injectedNamespaces" -}}
matchExpressions:
  - key: pyramid.dev/injection
    operator: NotIn
    values: ["disabled"]
  - key: kubernetes.io/metadata.name
    operator: NotIn
    values: {{ concat (list "kube-system" "kube-node-lease" .Release.Namespace) .Values.injector.excludedNamespaces | uniq | toJson }}
{{- end }}

{{/*
The match conditions for Pods that request a pusher, shared by the webhook and the admission policy.
*/}}
{{- define "pyramid.injectedPods" -}}
- name: requests-pusher
  expression: >-
    has(object.metadata.annotations) &&
    ('pyramid.dev/subscriptions' in object.metadata.annotations ||
    'pyramid.dev/append' in object.metadata.annotations ||
    'pyramid.dev/outbox' in object.metadata.annotations ||
    'pyramid.dev/kafka' in object.metadata.annotations)
- name: not-opted-out
  expression: >-
    !has(object.metadata.annotations) ||
    !('pyramid.dev/inject' in object.metadata.annotations) ||
    object.metadata.annotations['pyramid.dev/inject'] != 'false'
{{- end }}

{{/*
The NetworkPolicy rule for connections to the API server.
*/}}
{{- define "pyramid.apiServerEgress" -}}
- ports:
    {{- range .Values.networkPolicy.apiServerPorts }}
    - port: {{ . }}
      protocol: TCP
    {{- else }}
    - protocol: TCP
    {{- end }}
  {{- with .Values.networkPolicy.apiServerCIDRs }}
  to:
    {{- range . }}
    - ipBlock:
        cidr: {{ . }}
    {{- end }}
  {{- end }}
{{- end }}

{{/*
The checksum of everything in the release from which the operator builds a Writer's Pods.
*/}}
{{- define "pyramid.checksum" -}}
{{- $image := include "pyramid.image" (dict "root" . "name" "pyramid-operator" "image" .Values.operator.image) }}
{{- print $image (include "pyramid.settings" .) | sha256sum }}
{{- end }}

{{/*
The operator's settings. The operator rejects unknown fields.
*/}}
{{- define "pyramid.settings" -}}
{{- if .Values.pki.trustDomain }}
trustDomain: {{ .Values.pki.trustDomain | quote }}
{{- end }}
clusterDomain: {{ .Values.clusterDomain | quote }}
writerImage: {{ include "pyramid.image" (dict "root" . "name" "pyramid-writer" "image" .Values.writer.image) | quote }}
writerPullPolicy: {{ .Values.image.pullPolicy }}
{{- $security := .Values.writer.podSecurityContext | default dict }}
{{- /* OpenShift refuses the default group, and assigns one from the range of the namespace. */}}
{{- if and (.Capabilities.APIVersions.Has "security.openshift.io/v1") (eq (int $security.fsGroup) 65532) }}
{{- $security = omit $security "fsGroup" }}
{{- end }}
writerSecurityContext: {{ toJson $security }}
imagePullSecrets: {{ include "pyramid.secretNames" .Values.imagePullSecrets }}
writerNamespaces: {{ include "pyramid.writerNamespaces" . }}
{{- if .Values.networkPolicy.enabled }}
writerNetworkPolicy:
  {{- /* With host networking, a Pod selector cannot match the operator. */}}
  {{- if not .Values.operator.hostNetwork }}
  adminFrom:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: {{ .Release.Namespace }}
      podSelector:
        matchLabels:
          {{- include "pyramid.operatorSelector" . | nindent 10 }}
  {{- end }}
  metricsFrom: {{ .Values.networkPolicy.metricsFrom | toJson }}
{{- end }}
writesWebhookBundle: {{ empty .Values.injector.caBundle }}
pusher:
  image: {{ include "pyramid.image" (dict "root" . "name" "pyramid-pusher" "image" .Values.pusher.image) | quote }}
  pullPolicy: {{ .Values.image.pullPolicy }}
  logLevel: {{ .Values.pusher.logLevel | quote }}
  extraEnv: {{ .Values.pusher.extraEnv | toJson }}
  resources:
    {{- toYaml .Values.pusher.resources | nindent 4 }}
  imagePullSecrets: {{ include "pyramid.secretNames" .Values.pusher.imagePullSecrets }}
pki:
  {{- $rootMin := max .Values.pki.podLifetimeSeconds .Values.pki.userLifetimeSeconds | mul 10 | add 3600 }}
  {{- if lt (int64 .Values.pki.rootLifetimeSeconds) $rootMin }}
  {{- fail (printf "pki.rootLifetimeSeconds must be at least %d, so that a rotation fits into its last third" $rootMin) }}
  {{- end }}
  rootLifetimeSeconds: {{ int64 .Values.pki.rootLifetimeSeconds }}
  writerLifetimeSeconds: {{ int64 .Values.pki.writerLifetimeSeconds }}
  podLifetimeSeconds: {{ int64 .Values.pki.podLifetimeSeconds }}
  userLifetimeSeconds: {{ int64 .Values.pki.userLifetimeSeconds }}
waits:
  statsSeconds: {{ int64 .Values.operator.statusIntervalSeconds }}
  chunkUrlSeconds: {{ int64 .Values.writer.chunkURLLifetimeSeconds }}
  featureLevelSeconds: {{ int64 .Values.writer.featureLevelDelaySeconds }}
{{- end }}
