apiVersion: apps/v1
kind: Deployment
metadata:
  name: pyramid-operator
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $selector := include "pyramid.operatorSelector" . | fromYaml }}
    {{- include "pyramid.labelsWith" (list . $selector) | nindent 4 }}
spec:
  replicas: {{ .Values.operator.replicas }}
  strategy:
    type: RollingUpdate
    rollingUpdate:
      {{- if .Values.operator.hostNetwork }}
      # With host networking, a surge Pod would conflict with the ports of the old one.
      maxUnavailable: 1
      maxSurge: 0
      {{- else }}
      # The webhook must stay available during a rollout.
      maxUnavailable: 0
      maxSurge: 1
      {{- end }}
  selector:
    matchLabels:
      {{- include "pyramid.operatorSelector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "pyramid.podLabels" (list . $selector .Values.operator.podLabels) | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: operator
        # Settings are only read at startup, so a change has to restart the Pods.
        checksum/settings: {{ include "pyramid.checksum" . | quote }}
        # Without this, the cluster autoscaler never removes a node that runs the operator.
        {{- $evictable := "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" }}
        {{- $named := get .Values.operator.podAnnotations $evictable }}
        {{ $evictable }}: {{ list $named "identity" | compact | join "," | quote }}
        {{- $others := omit .Values.operator.podAnnotations $evictable "checksum/settings" "kubectl.kubernetes.io/default-container" }}
        {{- include "pyramid.podAnnotations" $others | nindent 8 }}
    spec:
      serviceAccountName: pyramid-operator
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.operator.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      terminationGracePeriodSeconds: 30
      {{- if .Values.operator.hostNetwork }}
      hostNetwork: true
      # The default would be the node's resolver, which cannot resolve Services.
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- with .Values.operator.podSecurityContext }}
      securityContext:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: operator
          image: {{ include "pyramid.image" (dict "root" . "name" "pyramid-operator" "image" .Values.operator.image) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - --settings=/etc/pyramid/operator/settings.yaml
            - --webhook-listen=[::]:{{ include "pyramid.webhookPort" . }}
            - --issuer-listen=[::]:{{ int .Values.operator.ports.issuer }}
            - --ops-listen=[::]:{{ int .Values.operator.ports.ops }}
          env:
            - name: PYRAMID_POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: PYRAMID_POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: PYRAMID_POD_UID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.uid
            - name: PYRAMID_LOG
              value: {{ .Values.operator.logLevel | quote }}
            - name: PYRAMID_LOG_FORMAT
              value: {{ .Values.operator.logFormat | quote }}
            {{- with .Values.operator.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: webhook
              containerPort: {{ include "pyramid.webhookPort" . }}
            - name: issuer
              containerPort: {{ int .Values.operator.ports.issuer }}
            - name: ops
              containerPort: {{ int .Values.operator.ports.ops }}
          startupProbe:
            httpGet:
              path: /startupz
              port: ops
            periodSeconds: 1
            timeoutSeconds: 3
            failureThreshold: 60
          livenessProbe:
            httpGet:
              path: /healthz
              port: ops
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: ops
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 3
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
            - name: identity
              mountPath: /var/run/pyramid/identity
      volumes:
        - name: settings
          configMap:
            name: pyramid-operator
        # Holds the operator's certificate. It is memory-backed so that the key never reaches a
        # disk.
        - name: identity
          emptyDir:
            medium: Memory
            sizeLimit: 1Mi
      {{- with .Values.operator.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.operator.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.operator.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        {{- with .Values.operator.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - maxSkew: 1
          topologyKey: {{ . }}
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "pyramid.operatorSelector" $ | nindent 14 }}
          matchLabelKeys: ["pod-template-hash"]
        {{- end }}
        {{- end }}
