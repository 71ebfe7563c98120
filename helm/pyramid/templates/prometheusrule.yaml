{{- if .Values.monitoring.rules.enabled }}
{{- $runbooks := .Values.monitoring.rules.runbooks }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: pyramid
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "pyramid.labelsWith" (list . .Values.monitoring.rules.labels) | nindent 4 }}
spec:
  groups:
    - name: pyramid
      rules:
        - alert: PyramidWriterNoLeader
          expr: max by (namespace, pod) (pyramid_writer_leader_known) == 0
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: A replica of a Writer knows no leader; appends are refused.
            runbook_url: {{ $runbooks }}#pyramidwriternoleader
        - alert: PyramidWriterRefusesAppends
          expr: max by (namespace, pod) (pyramid_writer_wal_refuses) == 1
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: The write-ahead log or its volume is full; appends are refused.
            runbook_url: {{ $runbooks }}#pyramidwriterrefusesappends
        - alert: PyramidWriterLogFilling
          expr: pyramid_writer_wal_used_bytes > 0.7 * pyramid_writer_wal_max_bytes
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: The write-ahead log is 70% full; appends are slowed down, and refused at 90%.
            runbook_url: {{ $runbooks }}#pyramidwriterlogfilling
        - alert: PyramidWriterDiskFilling
          # The log's budget is 60% of the volume: alone it never comes near to this.
          expr: pyramid_writer_disk_free_bytes < 0.25 * pyramid_writer_wal_max_bytes
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: The volume of a Writer is nearly full; appends are refused when it is.
            runbook_url: {{ $runbooks }}#pyramidwriterdiskfilling
        - alert: PyramidKeyFileRefused
          expr: max by (namespace, pod) (pyramid_writer_key_file_refused) == 1
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: A Writer's keys are only in its memory; do not restart it before they are back in the Secret.
            runbook_url: {{ $runbooks }}#pyramidkeyfilerefused
        - alert: PyramidShippingBehind
          expr: max by (namespace, pod) (pyramid_writer_open_seal_age_max_seconds) > 1800
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: Chunks have waited for the bucket for more than half an hour.
            runbook_url: {{ $runbooks }}#pyramidshippingbehind
        - alert: PyramidRecoveryPointOld
          expr: max by (namespace, pod) (pyramid_writer_unshipped_age_max_seconds) > 3600
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: Records of more than an hour are only on the volume of a Writer; they are lost if it is.
            runbook_url: {{ $runbooks }}#pyramidrecoverypointold
        - alert: PyramidChunksLost
          expr: max by (namespace, pod) (pyramid_writer_chunks_lost) > 0
          labels:
            severity: critical
          annotations:
            summary: The bucket of a Writer has lost chunks; their records cannot be read.
            runbook_url: {{ $runbooks }}#pyramidchunkslost
        - alert: PyramidStateLarge
          expr: max by (namespace, pod) (pyramid_writer_state_memory_bytes / pyramid_writer_state_memory_max_bytes) > 0.8
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: A Writer needs more memory for what it knows of streams and chunks.
            runbook_url: {{ $runbooks }}#pyramidstatelarge
        - alert: PyramidStreamHalted
          expr: sum by (namespace, pod, state) (pyramid_pusher_streams{state=~"HALTED.*"}) > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: A pusher has halted a stream; a person must decide.
            runbook_url: {{ $runbooks }}#pyramidstreamhalted
        - alert: PyramidApplicationNotAccepting
          expr: sum by (namespace, pod) (pyramid_pusher_streams{state="RETRYING"}) > 0
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: An application takes no records of a stream; its pusher tries again and again.
            runbook_url: {{ $runbooks }}#pyramidapplicationnotaccepting
        - alert: PyramidPusherNotAttached
          expr: pyramid_pusher_attached < pyramid_pusher_subscriptions
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: A pusher does not reach its Writer.
            runbook_url: {{ $runbooks }}#pyramidpushernotattached
        - alert: PyramidCertificateExpiring
          # All are renewed before a quarter of their life is left.
          expr: >-
            pyramid_writer_certificate_not_after_timestamp_seconds - time() < {{ div .Values.pki.writerLifetimeSeconds 4 }}
            or pyramid_operator_certificate_not_after_timestamp_seconds - time() < {{ div .Values.pki.operatorLifetimeSeconds 4 }}
            or pyramid_pusher_certificate_not_after_timestamp_seconds - time() < {{ div .Values.pki.podLifetimeSeconds 4 }}
          for: 1h
          labels:
            severity: critical
          annotations:
            summary: A certificate was not renewed in time; look at the operator.
            runbook_url: {{ $runbooks }}#pyramidcertificateexpiring
        - alert: PyramidAuthorityExpiring
          expr: min(pyramid_operator_authority_not_after_timestamp_seconds) - time() < 60 * 86400
          for: 1h
          labels:
            severity: critical
          annotations:
            summary: The authority of all certificates ends within sixty days.
            runbook_url: {{ $runbooks }}#pyramidauthorityexpiring
        - alert: PyramidWriterNotReady
          expr: >-
            max by (namespace, name)
            (pyramid_condition{kind="Writer",type="Ready",status="True"}) == 0
          for: 10m
          labels:
            severity: critical
          annotations:
            summary: A Writer is not ready; kubectl describe says why.
            runbook_url: {{ $runbooks }}#pyramidwriternotready
        - alert: PyramidObjectsStalled
          expr: max by (kind) (pyramid_objects{type="Stalled",status="True"}) > 0
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: Objects wait for a person; kubectl get pyramid -A shows them.
            runbook_url: {{ $runbooks }}#pyramidobjectsstalled
        - alert: PyramidPodsWithoutPusher
          expr: max(pyramid_pods_missing_sidecar) > 0
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: Pods that ask for a pusher run without one; their applications get no records.
            runbook_url: {{ $runbooks }}#pyramidpodswithoutpusher
        - alert: PyramidOperatorNoLeader
          # Also while none runs, and nobody says 0.
          expr: absent(pyramid_operator_leader == 1)
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: No replica of the operator leads; changes of objects are not acted on.
            runbook_url: {{ $runbooks }}#pyramidoperatornoleader
        - alert: PyramidReconcileFailing
          expr: >-
            sum by (controller) (rate(pyramid_operator_reconcile_total{result="error"}[10m]))
            > 0.5 * sum by (controller) (rate(pyramid_operator_reconcile_total[10m]))
          for: 30m
          labels:
            severity: warning
          annotations:
            summary: Most reconciles of a controller fail; look at the operator's log.
            runbook_url: {{ $runbooks }}#pyramidreconcilefailing
{{- end }}
