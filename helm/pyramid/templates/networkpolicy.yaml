{{- if .Values.networkPolicy.enabled }}
# The policy for the operator, which creates one for each Writer.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: pyramid-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "pyramid.operatorSelector" . | nindent 6 }}
  policyTypes: ["Ingress", "Egress"]
  ingress:
    # The webhook is called by the API server, which a Pod selector cannot match.
    - ports:
        - port: {{ include "pyramid.webhookPort" . }}
          protocol: TCP
      {{- with .Values.networkPolicy.webhookFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    # The issuer is called by pushers in all namespaces.
    - from:
        - namespaceSelector: {}
      ports:
        - port: {{ int .Values.operator.ports.issuer }}
          protocol: TCP
    - ports:
        - port: {{ int .Values.operator.ports.ops }}
          protocol: TCP
      {{- with .Values.networkPolicy.metricsFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
  egress:
    - to:
        - namespaceSelector: {}
          podSelector:
            matchLabels:
              app.kubernetes.io/name: pyramid-writer
      ports:
        - port: 7402
          protocol: TCP
    # DNS may be served by a Pod or on a node address.
    - ports:
        {{- range .Values.networkPolicy.dnsPorts }}
        - port: {{ . }}
          protocol: UDP
        - port: {{ . }}
          protocol: TCP
        {{- end }}
    {{- include "pyramid.apiServerEgress" . | nindent 4 }}
---
# Lets the check after an installation or upgrade work in a namespace that denies all traffic.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: pyramid-release-check
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: pyramid-release-check
  policyTypes: ["Egress"]
  egress:
    {{- include "pyramid.apiServerEgress" . | nindent 4 }}
{{- end }}
