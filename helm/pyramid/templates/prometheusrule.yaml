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
          # One replica without a leader, such as an empty one that waits to join, is not an outage.
          expr: >-
            max by (namespace, writer)
            (label_replace(pyramid_writer_leader_known, "writer", "$1", "pod", "(.+)-writer-[0-9]+")) == 0
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: A Writer has no leader; appends are refused.
            runbook_url: {{ $runbooks }}#pyramidwriternoleader
        - alert: PyramidWriterQuorumLost
          expr: 2 * pyramid_writer_voters_acknowledging <= pyramid_writer_voters
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: Fewer than a majority of a Writer's replicas can acknowledge; appends are refused.
            runbook_url: {{ $runbooks }}#pyramidwriterquorumlost
        - alert: PyramidReplicaUnavailable
          expr: pyramid_writer_voters_acknowledging < pyramid_writer_voters and pyramid_writer_leader == 1
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: A Writer replica cannot acknowledge appends; the Writer tolerates one failure less.
            runbook_url: {{ $runbooks }}#pyramidreplicaunavailable
        - alert: PyramidReplicaStuck
          expr: >-
            pyramid_writer_peer_lag_entries > 0
            and changes(pyramid_writer_peer_matched_index[2m]) == 0
            and pyramid_writer_peer_contact_age_seconds < 10
          for: 3m
          labels:
            severity: warning
          annotations:
            summary: A Writer replica responds but does not accept log entries.
            runbook_url: {{ $runbooks }}#pyramidreplicastuck
        - alert: PyramidReplicaCannotLead
          expr: >-
            pyramid_writer_fault == 1
            and on (namespace, pod) pyramid_writer_role{role="follower"} == 1
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: A Writer replica has a fault that keeps it from leading.
            runbook_url: {{ $runbooks }}#pyramidreplicacannotlead
        - alert: PyramidReplicasDiverged
          expr: pyramid_writer_replicas_diverged > 0
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: Two replicas of a Writer have a different state.
            runbook_url: {{ $runbooks }}#pyramidreplicasdiverged
        - alert: PyramidReplicaFenced
          expr: pyramid_writer_fenced == 1
          for: 2m
          labels:
            severity: critical
          annotations:
            summary: A Writer replica serves nothing, because it is fenced or was removed.
            runbook_url: {{ $runbooks }}#pyramidreplicafenced
        - alert: PyramidUnknownSuccessor
          expr: pyramid_writer_unauthentic_owner_files > 0
          for: 2m
          labels:
            severity: critical
          annotations:
            summary: A Writer still serves, although a recovery with other keys may have replaced it.
            runbook_url: {{ $runbooks }}#pyramidunknownsuccessor
        - alert: PyramidWriterRefusesAppends
          # A full follower refuses no appends, and PyramidReplicaUnavailable reports it.
          expr: >-
            (max by (namespace, pod) (pyramid_writer_wal_full) == 1
            or max by (namespace, pod) (pyramid_writer_tenant_used_bytes{pool="wal"} > pyramid_writer_tenant_max_bytes))
            unless on (namespace, pod) pyramid_writer_role{role="follower"} == 1
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: The write-ahead log or its volume is full, for all tenants or for one; appends are refused.
            runbook_url: {{ $runbooks }}#pyramidwriterrefusesappends
        - alert: PyramidWriterWALFilling
          expr: pyramid_writer_wal_used_bytes > 0.7 * pyramid_writer_wal_max_bytes
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: The write-ahead log is 70% full; appends are throttled, and refused at 90%.
            runbook_url: {{ $runbooks }}#pyramidwriterwalfilling
        - alert: PyramidWriterDiskFilling
          # The WAL is limited to 60% of the volume, so it cannot trigger this alert on its own.
          expr: pyramid_writer_disk_free_bytes < 0.25 * pyramid_writer_wal_max_bytes
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: A Writer's volume is almost full; appends will be refused once it fills up.
            runbook_url: {{ $runbooks }}#pyramidwriterdiskfilling
        - alert: PyramidKeyFileRefused
          expr: max by (namespace, pod) (pyramid_writer_key_file_refused) == 1
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: A Writer's keys exist only in memory; do not restart it until the Secret is restored.
            runbook_url: {{ $runbooks }}#pyramidkeyfilerefused
        - alert: PyramidKeyRotationsRunningOut
          expr: >-
            min by (namespace, pod) (pyramid_writer_key_rotations_left) < 100
            unless on (namespace, pod) pyramid_writer_role{role="follower"} == 1
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: A stream has fewer than 100 key rotations left; after the last one, no key can retire.
            runbook_url: {{ $runbooks }}#pyramidkeyrotationsrunningout
        - alert: PyramidShippingBehind
          expr: max by (namespace, pod) (pyramid_writer_oldest_sealed_chunk_age_seconds) > 1800
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: Chunks have been waiting for upload for more than 30 minutes.
            runbook_url: {{ $runbooks }}#pyramidshippingbehind
        - alert: PyramidRecoveryPointOld
          # Only the leader reports the recovery point.
          expr: >-
            max by (namespace, pod) (pyramid_writer_recovery_point_age_seconds - pyramid_writer_archive_interval_seconds) > 60
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: A Writer's archive is over a minute late; the newest records would be lost with its volumes.
            runbook_url: {{ $runbooks }}#pyramidrecoverypointold
        - alert: PyramidChunksLost
          expr: >-
            max by (namespace, pod) (pyramid_writer_known_losses) > 0
            unless on (namespace, pod) pyramid_writer_role{role="follower"} == 1
          labels:
            severity: critical
          annotations:
            summary: Chunks are missing from a Writer's bucket; their records cannot be read.
            runbook_url: {{ $runbooks }}#pyramidchunkslost
        - alert: PyramidDeletionsOverdue
          expr: max by (namespace, pod, kind) (pyramid_writer_deletions_overdue) > 0
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: A Writer still stores records that should have been deleted or erased.
            runbook_url: {{ $runbooks }}#pyramiddeletionsoverdue
        - alert: PyramidWriterMetadataFilling
          expr: >-
            max by (namespace, pod) (pyramid_writer_metadata_memory_bytes / pyramid_writer_metadata_memory_max_bytes) > 0.8
            unless on (namespace, pod) pyramid_writer_role{role="follower"} == 1
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: A Writer's stream and chunk metadata uses over 80% of its memory budget.
            runbook_url: {{ $runbooks }}#pyramidwritermetadatafilling
        - alert: PyramidTenantAtLimit
          expr: >-
            max by (namespace, pod, tenant, pool) (pyramid_writer_tenant_used_bytes / pyramid_writer_tenant_max_bytes > 0.9
            or pyramid_writer_tenant_used_bytes{pool=~"calls|attachments|reads"} / pyramid_writer_tenant_max_bytes > 0.75
            or label_replace(pyramid_writer_tenant_connections / pyramid_writer_tenant_max_connections, "pool", "connections", "", "") > 0.75)
            unless on (namespace, pod) pyramid_writer_role{role="follower"} == 1
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: A tenant has almost used up its share of one of a Writer's pools.
            runbook_url: {{ $runbooks }}#pyramidtenantatlimit
        - alert: PyramidStreamHalted
          expr: sum by (namespace, pod, state) (pyramid_pusher_streams{state=~"HALTED.*"}) > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: A pusher has halted a stream and needs manual intervention.
            runbook_url: {{ $runbooks }}#pyramidstreamhalted
        - alert: PyramidApplicationNotAccepting
          expr: sum by (namespace, pod) (pyramid_pusher_streams{state="RETRYING"}) > 0
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: An application is not accepting records; its pusher keeps retrying.
            runbook_url: {{ $runbooks }}#pyramidapplicationnotaccepting
        - alert: PyramidSubscriptionLagging
          # Only the leader reports subscriptions. A failover changes `pod` and can miss a scrape,
          # which must not resolve an alert.
          expr: >-
            (max by (namespace, subscription) (pyramid_writer_subscription_lag_seconds) > {{ int64 .Values.monitoring.rules.lagSeconds }}
            or max by (namespace, subscription) (pyramid_writer_subscription_lag_unknown) == 1)
            unless max by (namespace, subscription) (pyramid_writer_subscription_paused) == 1
          for: 5m
          keep_firing_for: 2m
          labels:
            severity: warning
          annotations:
            summary: An application is far behind its streams, or its lag is unknown.
            runbook_url: {{ $runbooks }}#pyramidsubscriptionlagging
        - alert: PyramidSubscriptionNoPushers
          # A consumer may scale to zero while it has nothing to read.
          expr: >-
            max by (namespace, subscription) (pyramid_writer_subscription_pushers) == 0
            unless max by (namespace, subscription) (pyramid_writer_subscription_lag_records) == 0
            unless max by (namespace, subscription) (pyramid_writer_subscription_paused) == 1
          for: 15m
          keep_firing_for: 2m
          labels:
            severity: warning
          annotations:
            summary: Records are waiting, but no Pod consumes the Subscription.
            runbook_url: {{ $runbooks }}#pyramidsubscriptionnopushers
        - alert: PyramidSubscriptionUnresolved
          # Only the operator's leader reports objects, and a failover must not resolve the alert.
          expr: max by (namespace, subscription) (pyramid_operator_subscription_unresolved)
          for: 10m
          keep_firing_for: 2m
          labels:
            severity: warning
          annotations:
            summary: A Subscription lacks one of its Streams, or may not read it.
            runbook_url: {{ $runbooks }}#pyramidsubscriptionunresolved
        - alert: PyramidUnreadRecordsExpiring
          expr: max by (namespace, subscription) (pyramid_writer_subscription_expiring_records) > 0
          for: 1m
          keep_firing_for: 2m
          labels:
            severity: critical
          annotations:
            summary: Retention is about to remove records that an application has not read.
            runbook_url: {{ $runbooks }}#pyramidunreadrecordsexpiring
        - alert: PyramidRecordsParked
          expr: time() - max by (namespace, subscription) (pyramid_writer_subscription_last_parked_timestamp_seconds > 0) < 3600
          keep_firing_for: 2m
          labels:
            severity: warning
          annotations:
            summary: An application has rejected records in the last hour, and they were parked.
            runbook_url: {{ $runbooks }}#pyramidrecordsparked
        - alert: PyramidPusherNotAttached
          expr: pyramid_pusher_subscriptions_attached < pyramid_pusher_subscriptions
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: A pusher cannot reach its Writer.
            runbook_url: {{ $runbooks }}#pyramidpushernotattached
        - alert: PyramidPusherAppendsFailing
          expr: pyramid_pusher_appends_failing == 1
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: An application cannot append through its pusher.
            runbook_url: {{ $runbooks }}#pyramidpusherappendsfailing
        - alert: PyramidOutboxStuck
          # The age is absent while the database is unreachable. New Pods and reasons keep the timer running.
          expr: >-
            count by (namespace, stream)
            (pyramid_pusher_outbox_error == 1 or pyramid_pusher_outbox_oldest_unsent_age_seconds > 60)
          for: 5m
          keep_firing_for: 2m
          labels:
            severity: critical
          annotations:
            summary: Records that an application has committed are not reaching their stream.
            runbook_url: {{ $runbooks }}#pyramidoutboxstuck
        - alert: PyramidOutboxNotSending
          # The operator also reports outboxes without a pusher. An outage of the Writer has its own alerts.
          expr: >-
            max by (namespace, stream)
            (pyramid_operator_stream_outbox_not_sending{reason!~"Paused|AdminUnreachable"})
          for: 15m
          keep_firing_for: 2m
          labels:
            severity: warning
          annotations:
            summary: An outbox has no sender left, or its sender does not send all rows.
            runbook_url: {{ $runbooks }}#pyramidoutboxnotsending
        - alert: PyramidOutboxLostTransactions
          # The database keeps the list, so the alert returns after a rollout or an outage.
          expr: max by (namespace, stream) (pyramid_pusher_outbox_lost_transactions) > 0
          for: 1m
          keep_firing_for: 2m
          labels:
            severity: warning
          annotations:
            summary: A stream has records whose transactions the publishing database has lost.
            runbook_url: {{ $runbooks }}#pyramidoutboxlosttransactions
        - alert: PyramidOutboxRowsWithheld
          expr: max by (namespace, stream) (pyramid_pusher_outbox_withheld_rows) > 0
          for: 1m
          keep_firing_for: 2m
          labels:
            severity: warning
          annotations:
            summary: An outbox withholds rows until a person reviews them.
            runbook_url: {{ $runbooks }}#pyramidoutboxrowswithheld
        - alert: PyramidCertificateExpiring
          # Every certificate is normally renewed before its last quarter.
          expr: >-
            pyramid_writer_certificate_not_after_timestamp_seconds - time() < {{ div .Values.pki.writerLifetimeSeconds 4 }}
            or pyramid_operator_certificate_not_after_timestamp_seconds - time() < {{ div .Values.pki.podLifetimeSeconds 4 }}
            or pyramid_pusher_certificate_not_after_timestamp_seconds - time() < {{ div .Values.pki.podLifetimeSeconds 4 }}
          for: 1h
          labels:
            severity: critical
          annotations:
            summary: A certificate was not renewed in time; check the operator.
            runbook_url: {{ $runbooks }}#pyramidcertificateexpiring
        - alert: PyramidRootCertificateExpiring
          expr: min(pyramid_operator_root_certificate_not_after_timestamp_seconds) - time() < 60 * 86400
          for: 1h
          labels:
            severity: critical
          annotations:
            summary: The root CA certificate expires within 60 days.
            runbook_url: {{ $runbooks }}#pyramidrootcertificateexpiring
        - alert: PyramidWriterNotReady
          expr: >-
            max by (namespace, writer)
            (pyramid_operator_writer_condition{type="Ready",status="True"}) == 0
          for: 10m
          labels:
            severity: critical
          annotations:
            summary: A Writer is not ready; run kubectl describe for the reason.
            runbook_url: {{ $runbooks }}#pyramidwriternotready
        - alert: PyramidWriterDegraded
          expr: >-
            max by (namespace, writer)
            (pyramid_operator_writer_condition{type="Degraded",status="True"}) == 1
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: Fewer replicas of a Writer are healthy than wanted; run kubectl describe for the cause.
            runbook_url: {{ $runbooks }}#pyramidwriterdegraded
        - alert: PyramidReplicasShareNode
          expr: >-
            max by (namespace, writer)
            (pyramid_operator_writer_condition{type="ReplicasSpread",status="False"}) == 1
          for: 1h
          labels:
            severity: warning
          annotations:
            summary: One node or zone runs a majority of a Writer's replicas; appends stop if it fails.
            runbook_url: {{ $runbooks }}#pyramidreplicassharenode
        - alert: PyramidObjectsStalled
          expr: max by (kind) (pyramid_operator_object_conditions{type="Stalled",status="True"}) > 0
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: Objects are stalled and need manual intervention; list them with kubectl get pyramid -A.
            runbook_url: {{ $runbooks }}#pyramidobjectsstalled
        - alert: PyramidOperatorNoLeader
          # This also fires when no replica is running, in which case no series reports 0.
          expr: absent(pyramid_operator_leader == 1)
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: The operator has no leader; changes to objects are not reconciled.
            runbook_url: {{ $runbooks }}#pyramidoperatornoleader
        - alert: PyramidReconcileFailing
          expr: >-
            sum by (controller) (rate(pyramid_operator_reconcile_total{result="error"}[10m]))
            > 0.5 * sum by (controller) (rate(pyramid_operator_reconcile_total[10m]))
          for: 30m
          labels:
            severity: warning
          annotations:
            summary: Most reconciles of a controller are failing; check the operator's log.
            runbook_url: {{ $runbooks }}#pyramidreconcilefailing
{{- end }}
