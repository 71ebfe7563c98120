# Fails the installation or upgrade if the operator refuses the values, and otherwise waits until the
# default Writer has its key.
apiVersion: batch/v1
kind: Job
metadata:
  name: pyramid-release-check
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Helm's --timeout is the real limit. This one only ends a Job that Helm has given up on.
  activeDeadlineSeconds: 3600
  template:
    metadata:
      labels:
        {{- $name := dict "app.kubernetes.io/name" "pyramid-release-check" }}
        {{- include "pyramid.podLabels" (list . $name .Values.operator.podLabels) | nindent 8 }}
      annotations:
        {{- include "pyramid.podAnnotations" .Values.operator.podAnnotations | nindent 8 }}
    spec:
      serviceAccountName: pyramid-operator
      restartPolicy: Never
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.operator.podSecurityContext }}
      securityContext:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: check
          image: {{ include "pyramid.image" (dict "root" . "name" "pyramid-operator" "image" .Values.operator.image) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - --settings=/etc/pyramid/operator/settings.yaml
            - --pod-namespace={{ .Release.Namespace }}
            - --pod-name=pyramid-release-check
            - --check-release{{ if .Values.defaultWriter.create }}=default{{ end }}
          {{- with .Values.operator.extraEnv }}
          env:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with .Values.operator.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - name: settings
              mountPath: /etc/pyramid/operator
              readOnly: true
      volumes:
        - name: settings
          configMap:
            name: pyramid-operator
      {{- with .Values.operator.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.operator.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
