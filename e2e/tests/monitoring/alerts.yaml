# Checks that each alert of the chart fires for the right series, and not a minute early.
# alerts.sh renders the rules next to this file.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_leader_known{namespace="a",pod="good-writer-0"}', values: 1x20}
      - {series: 'pyramid_writer_leader_known{namespace="a",pod="good-writer-1"}', values: 0x20}
      - {series: 'pyramid_writer_leader_known{namespace="a",pod="bad-writer-0"}', values: 0x20}
      - {series: 'pyramid_writer_leader_known{namespace="a",pod="bad-writer-1"}', values: 0x20}
    alert_rule_test:
      - {alertname: PyramidWriterNoLeader, eval_time: 0m}
      - alertname: PyramidWriterNoLeader
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, writer: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_voters{namespace="a",pod="good"}', values: 3x20}
      - {series: 'pyramid_writer_voters{namespace="a",pod="bad"}', values: 3x20}
      - {series: 'pyramid_writer_voters_acknowledging{namespace="a",pod="good"}', values: 2x20}
      - {series: 'pyramid_writer_voters_acknowledging{namespace="a",pod="bad"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidWriterQuorumLost, eval_time: 0m}
      - alertname: PyramidWriterQuorumLost
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_voters{namespace="a",pod="good"}', values: 3x20}
      - {series: 'pyramid_writer_voters_acknowledging{namespace="a",pod="good"}', values: 3x20}
      - {series: 'pyramid_writer_leader{namespace="a",pod="good"}', values: 1x20}
      - {series: 'pyramid_writer_voters{namespace="a",pod="bad"}', values: 3x20}
      - {series: 'pyramid_writer_voters_acknowledging{namespace="a",pod="bad"}', values: 2x20}
      - {series: 'pyramid_writer_leader{namespace="a",pod="bad"}', values: 1x20}
      - {series: 'pyramid_writer_voters{namespace="a",pod="cut"}', values: 3x20}
      - {series: 'pyramid_writer_voters_acknowledging{namespace="a",pod="cut"}', values: 1x20}
      - {series: 'pyramid_writer_leader{namespace="a",pod="cut"}', values: 0x20}
    alert_rule_test:
      - {alertname: PyramidReplicaUnavailable, eval_time: 1m}
      - alertname: PyramidReplicaUnavailable
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_peer_lag_entries{namespace="a",pod="leader",peer="2"}', values: 5x20}
      - {series: 'pyramid_writer_peer_matched_index{namespace="a",pod="leader",peer="2"}', values: 1+9x20}
      - {series: 'pyramid_writer_peer_contact_age_seconds{namespace="a",pod="leader",peer="2"}', values: 0x20}
      - {series: 'pyramid_writer_peer_lag_entries{namespace="a",pod="leader",peer="3"}', values: 5x20}
      - {series: 'pyramid_writer_peer_matched_index{namespace="a",pod="leader",peer="3"}', values: 7x20}
      - {series: 'pyramid_writer_peer_contact_age_seconds{namespace="a",pod="leader",peer="3"}', values: 0x20}
      - {series: 'pyramid_writer_peer_lag_entries{namespace="a",pod="leader",peer="4"}', values: 5x20}
      - {series: 'pyramid_writer_peer_matched_index{namespace="a",pod="leader",peer="4"}', values: 7x20}
      - {series: 'pyramid_writer_peer_contact_age_seconds{namespace="a",pod="leader",peer="4"}', values: 60x20}
    alert_rule_test:
      - {alertname: PyramidReplicaStuck, eval_time: 2m}
      - alertname: PyramidReplicaStuck
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, pod: leader, peer: "3"}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_fault{namespace="a",pod="bad",kind="keys"}', values: 1x20}
      - {series: 'pyramid_writer_fault{namespace="a",pod="bad",kind="disk"}', values: 0x20}
      - {series: 'pyramid_writer_role{namespace="a",pod="bad",role="follower"}', values: 1x20}
      - {series: 'pyramid_writer_fault{namespace="a",pod="single",kind="upload"}', values: 1x20}
      - {series: 'pyramid_writer_role{namespace="a",pod="single",role="follower"}', values: 0x20}
      - {series: 'pyramid_writer_replicas_diverged{namespace="a",pod="good"}', values: 0x20}
      - {series: 'pyramid_writer_replicas_diverged{namespace="a",pod="bad"}', values: 1x20}
      - {series: 'pyramid_writer_fenced{namespace="a",pod="good"}', values: 0x20}
      - {series: 'pyramid_writer_fenced{namespace="a",pod="bad"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidReplicaCannotLead, eval_time: 4m}
      - alertname: PyramidReplicaCannotLead
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, pod: bad, kind: keys}
      - alertname: PyramidReplicasDiverged
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, pod: bad}
      - alertname: PyramidReplicaFenced
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_wal_full{namespace="a",pod="good"}', values: 0x20}
      - {series: 'pyramid_writer_wal_full{namespace="a",pod="bad"}', values: 1x20}
      - {series: 'pyramid_writer_wal_full{namespace="a",pod="follower"}', values: 1x20}
      - {series: 'pyramid_writer_tenant_used_bytes{namespace="a",pod="good",tenant="shop",pool="wal"}', values: 100x20}
      - {series: 'pyramid_writer_tenant_max_bytes{namespace="a",pod="good",tenant="shop",pool="wal"}', values: 100x20}
      - {series: 'pyramid_writer_tenant_used_bytes{namespace="a",pod="good",tenant="shop",pool="calls"}', values: 101x20}
      - {series: 'pyramid_writer_tenant_max_bytes{namespace="a",pod="good",tenant="shop",pool="calls"}', values: 100x20}
      - {series: 'pyramid_writer_tenant_used_bytes{namespace="a",pod="one-tenant",tenant="shop",pool="wal"}', values: 101x20}
      - {series: 'pyramid_writer_tenant_max_bytes{namespace="a",pod="one-tenant",tenant="shop",pool="wal"}', values: 100x20}
      - {series: 'pyramid_writer_role{namespace="a",pod="bad",role="follower"}', values: 0x20}
      - {series: 'pyramid_writer_role{namespace="a",pod="follower",role="follower"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidWriterRefusesAppends, eval_time: 0m}
      - alertname: PyramidWriterRefusesAppends
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, pod: one-tenant}
          - exp_labels: {severity: critical, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_wal_used_bytes{namespace="a",pod="good"}', values: 70x20}
      - {series: 'pyramid_writer_wal_used_bytes{namespace="a",pod="bad"}', values: 71x20}
      - {series: 'pyramid_writer_wal_max_bytes{namespace="a",pod="good"}', values: 100x20}
      - {series: 'pyramid_writer_wal_max_bytes{namespace="a",pod="bad"}', values: 100x20}
    alert_rule_test:
      - {alertname: PyramidWriterWALFilling, eval_time: 4m}
      - alertname: PyramidWriterWALFilling
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_disk_free_bytes{namespace="a",pod="good"}', values: 25x20}
      - {series: 'pyramid_writer_disk_free_bytes{namespace="a",pod="bad"}', values: 24x20}
      - {series: 'pyramid_writer_wal_max_bytes{namespace="a",pod="good"}', values: 100x20}
      - {series: 'pyramid_writer_wal_max_bytes{namespace="a",pod="bad"}', values: 100x20}
    alert_rule_test:
      - {alertname: PyramidWriterDiskFilling, eval_time: 4m}
      - alertname: PyramidWriterDiskFilling
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_unauthentic_owner_files{namespace="a",pod="good"}', values: 0x20}
      - {series: 'pyramid_writer_unauthentic_owner_files{namespace="a",pod="bad"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidUnknownSuccessor, eval_time: 1m}
      - alertname: PyramidUnknownSuccessor
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_key_file_refused{namespace="a",pod="good"}', values: 0x20}
      - {series: 'pyramid_writer_key_file_refused{namespace="a",pod="bad"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidKeyFileRefused, eval_time: 0m}
      - alertname: PyramidKeyFileRefused
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_key_rotations_left{namespace="a",pod="good"}', values: 100x20}
      - {series: 'pyramid_writer_key_rotations_left{namespace="a",pod="bad"}', values: 99x20}
      - {series: 'pyramid_writer_key_rotations_left{namespace="a",pod="follower"}', values: 99x20}
      - {series: 'pyramid_writer_role{namespace="a",pod="follower",role="follower"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidKeyRotationsRunningOut, eval_time: 14m}
      - alertname: PyramidKeyRotationsRunningOut
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_oldest_sealed_chunk_age_seconds{namespace="a",pod="good"}', values: 1800x20}
      - {series: 'pyramid_writer_oldest_sealed_chunk_age_seconds{namespace="a",pod="bad"}', values: 1801x20}
    alert_rule_test:
      - {alertname: PyramidShippingBehind, eval_time: 14m}
      - alertname: PyramidShippingBehind
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_recovery_point_age_seconds{namespace="a",pod="good"}', values: 62x20}
      - {series: 'pyramid_writer_archive_interval_seconds{namespace="a",pod="good"}', values: 2x20}
      - {series: 'pyramid_writer_recovery_point_age_seconds{namespace="a",pod="bad"}', values: 63x20}
      - {series: 'pyramid_writer_archive_interval_seconds{namespace="a",pod="bad"}', values: 2x20}
      - {series: 'pyramid_writer_recovery_point_age_seconds{namespace="a",pod="long-interval"}', values: 660x20}
      - {series: 'pyramid_writer_archive_interval_seconds{namespace="a",pod="long-interval"}', values: 600x20}
      - {series: 'pyramid_writer_archive_interval_seconds{namespace="a",pod="follower"}', values: 2x20}
    alert_rule_test:
      - {alertname: PyramidRecoveryPointOld, eval_time: 4m}
      - alertname: PyramidRecoveryPointOld
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_known_losses{namespace="a",pod="good"}', values: 0x20}
      - {series: 'pyramid_writer_known_losses{namespace="a",pod="bad"}', values: 0 1x20}
    alert_rule_test:
      - {alertname: PyramidChunksLost, eval_time: 0m}
      - alertname: PyramidChunksLost
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_deletions_overdue{namespace="a",pod="bad",kind="garbage"}', values: 0x20}
      - {series: 'pyramid_writer_deletions_overdue{namespace="a",pod="bad",kind="stream"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidDeletionsOverdue, eval_time: 14m}
      - alertname: PyramidDeletionsOverdue
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, pod: bad, kind: stream}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_metadata_memory_bytes{namespace="a",pod="good"}', values: 80x20}
      - {series: 'pyramid_writer_metadata_memory_max_bytes{namespace="a",pod="good"}', values: 100x20}
      - {series: 'pyramid_writer_metadata_memory_bytes{namespace="a",pod="bad"}', values: 81x20}
      - {series: 'pyramid_writer_metadata_memory_max_bytes{namespace="a",pod="bad"}', values: 100x20}
      - {series: 'pyramid_writer_metadata_memory_bytes{namespace="a",pod="follower"}', values: 81x20}
      - {series: 'pyramid_writer_metadata_memory_max_bytes{namespace="a",pod="follower"}', values: 100x20}
      - {series: 'pyramid_writer_role{namespace="a",pod="bad",role="follower"}', values: 0x20}
      - {series: 'pyramid_writer_role{namespace="a",pod="follower",role="follower"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidWriterMetadataFilling, eval_time: 14m}
      - alertname: PyramidWriterMetadataFilling
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_tenant_used_bytes{namespace="a",pod="leader",tenant="good",pool="wal"}', values: 90x20}
      - {series: 'pyramid_writer_tenant_max_bytes{namespace="a",pod="leader",tenant="good",pool="wal"}', values: 100x20}
      - {series: 'pyramid_writer_tenant_used_bytes{namespace="a",pod="leader",tenant="bad",pool="wal"}', values: 91x20}
      - {series: 'pyramid_writer_tenant_max_bytes{namespace="a",pod="leader",tenant="bad",pool="wal"}', values: 100x20}
      - {series: 'pyramid_writer_tenant_used_bytes{namespace="a",pod="leader",tenant="good",pool="calls"}', values: 75x20}
      - {series: 'pyramid_writer_tenant_max_bytes{namespace="a",pod="leader",tenant="good",pool="calls"}', values: 100x20}
      - {series: 'pyramid_writer_tenant_used_bytes{namespace="a",pod="leader",tenant="bad",pool="calls"}', values: 76x20}
      - {series: 'pyramid_writer_tenant_max_bytes{namespace="a",pod="leader",tenant="bad",pool="calls"}', values: 100x20}
      - {series: 'pyramid_writer_tenant_used_bytes{namespace="a",pod="leader",tenant="bad",pool="attachments"}', values: 76x20}
      - {series: 'pyramid_writer_tenant_max_bytes{namespace="a",pod="leader",tenant="bad",pool="attachments"}', values: 100x20}
      - {series: 'pyramid_writer_tenant_used_bytes{namespace="a",pod="leader",tenant="bad",pool="reads"}', values: 76x20}
      - {series: 'pyramid_writer_tenant_max_bytes{namespace="a",pod="leader",tenant="bad",pool="reads"}', values: 100x20}
      - {series: 'pyramid_writer_tenant_used_bytes{namespace="a",pod="leader",tenant="bad",pool="metadata"}', values: 91x20}
      - {series: 'pyramid_writer_tenant_max_bytes{namespace="a",pod="leader",tenant="bad",pool="metadata"}', values: 100x20}
      - {series: 'pyramid_writer_tenant_connections{namespace="a",pod="leader",tenant="good"}', values: 75x20}
      - {series: 'pyramid_writer_tenant_max_connections{namespace="a",pod="leader",tenant="good"}', values: 100x20}
      - {series: 'pyramid_writer_tenant_connections{namespace="a",pod="leader",tenant="bad"}', values: 76x20}
      - {series: 'pyramid_writer_tenant_max_connections{namespace="a",pod="leader",tenant="bad"}', values: 100x20}
      - {series: 'pyramid_writer_tenant_used_bytes{namespace="a",pod="follower",tenant="bad",pool="calls"}', values: 91x20}
      - {series: 'pyramid_writer_tenant_max_bytes{namespace="a",pod="follower",tenant="bad",pool="calls"}', values: 100x20}
      - {series: 'pyramid_writer_role{namespace="a",pod="follower",role="follower"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidTenantAtLimit, eval_time: 4m}
      - alertname: PyramidTenantAtLimit
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, pod: leader, tenant: bad, pool: wal}
          - exp_labels: {severity: warning, namespace: a, pod: leader, tenant: bad, pool: calls}
          - exp_labels: {severity: warning, namespace: a, pod: leader, tenant: bad, pool: attachments}
          - exp_labels: {severity: warning, namespace: a, pod: leader, tenant: bad, pool: reads}
          - exp_labels: {severity: warning, namespace: a, pod: leader, tenant: bad, pool: metadata}
          - exp_labels: {severity: warning, namespace: a, pod: leader, tenant: bad, pool: connections}
  - interval: 1m
    input_series:
      - {series: 'pyramid_pusher_streams{state="RETRYING",namespace="a",pod="good"}', values: 1x20}
      - {series: 'pyramid_pusher_streams{state="HALTED_REJECTED",namespace="a",pod="good"}', values: 0x20}
      - {series: 'pyramid_pusher_streams{state="HALTED_REJECTED",namespace="a",pod="bad"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidStreamHalted, eval_time: 4m}
      - alertname: PyramidStreamHalted
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, pod: bad, state: HALTED_REJECTED}
  - interval: 1m
    input_series:
      - {series: 'pyramid_pusher_streams{state="HALTED_REJECTED",namespace="a",pod="good"}', values: 1x20}
      - {series: 'pyramid_pusher_streams{state="RETRYING",namespace="a",pod="good"}', values: 1x10 0 1x8}
      - {series: 'pyramid_pusher_streams{state="RETRYING",namespace="a",pod="bad"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidApplicationNotAccepting, eval_time: 14m}
      - alertname: PyramidApplicationNotAccepting
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_pusher_subscriptions_attached{namespace="a",pod="good"}', values: 2x20}
      - {series: 'pyramid_pusher_subscriptions_attached{namespace="a",pod="bad"}', values: 1x20}
      - {series: 'pyramid_pusher_subscriptions{namespace="a",pod="good"}', values: 2x20}
      - {series: 'pyramid_pusher_subscriptions{namespace="a",pod="bad"}', values: 2x20}
    alert_rule_test:
      - {alertname: PyramidPusherNotAttached, eval_time: 14m}
      - alertname: PyramidPusherNotAttached
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_pusher_appends_failing{namespace="a",pod="good"}', values: 1x5 0x15}
      - {series: 'pyramid_pusher_appends_failing{namespace="a",pod="bad"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidPusherAppendsFailing, eval_time: 9m}
      - alertname: PyramidPusherAppendsFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, pod: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_pusher_outbox_oldest_unsent_age_seconds{namespace="a",pod="p",stream="good"}', values: 60x10}
      - {series: 'pyramid_pusher_outbox_oldest_unsent_age_seconds{namespace="a",pod="p",stream="old"}', values: 61x10}
      - {series: 'pyramid_pusher_outbox_error{namespace="a",pod="p",stream="good",reason="DATABASE"}', values: 1x3 stale}
      - {series: 'pyramid_pusher_outbox_error{namespace="a",pod="p",stream="failing",reason="DATABASE"}', values: 1x2 stale}
      - {series: 'pyramid_pusher_outbox_error{namespace="a",pod="q",stream="failing",reason="DENIED"}', values: _x3 1x7}
    alert_rule_test:
      - {alertname: PyramidOutboxStuck, eval_time: 4m}
      - alertname: PyramidOutboxStuck
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, stream: old}
          - exp_labels: {severity: critical, namespace: a, stream: failing}
  - interval: 1m
    input_series:
      - {series: 'pyramid_pusher_outbox_lost_transactions{namespace="a",pod="p",stream="lost"}', values: 0 5x4 0x5}
      - {series: 'pyramid_pusher_outbox_lost_transactions{namespace="a",pod="q",stream="lost"}', values: 0 5x4 0x5}
      - {series: 'pyramid_pusher_outbox_lost_transactions{namespace="a",pod="p",stream="good"}', values: 0x11}
    alert_rule_test:
      - {alertname: PyramidOutboxLostTransactions, eval_time: 1m}
      - alertname: PyramidOutboxLostTransactions
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, stream: lost}
      - {alertname: PyramidOutboxLostTransactions, eval_time: 10m}
  - interval: 1m
    input_series:
      - {series: 'pyramid_pusher_outbox_withheld_rows{namespace="a",pod="p",stream="replayed"}', values: 0 5x4 0x5}
      - {series: 'pyramid_pusher_outbox_withheld_rows{namespace="a",pod="q",stream="replayed"}', values: 0 5x4 0x5}
      - {series: 'pyramid_pusher_outbox_withheld_rows{namespace="a",pod="p",stream="good"}', values: 0x11}
    alert_rule_test:
      - {alertname: PyramidOutboxRowsWithheld, eval_time: 1m}
      - alertname: PyramidOutboxRowsWithheld
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, stream: replayed}
      - {alertname: PyramidOutboxRowsWithheld, eval_time: 10m}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_certificate_not_after_timestamp_seconds{pod="writer"}', values: 648000x90}
      - {series: 'pyramid_operator_certificate_not_after_timestamp_seconds{pod="operator"}', values: 21600x90}
      - {series: 'pyramid_pusher_certificate_not_after_timestamp_seconds{pod="pusher"}', values: 21600x90}
      - {series: 'pyramid_writer_certificate_not_after_timestamp_seconds{pod="good"}', values: 655200x90}
      - {series: 'pyramid_operator_certificate_not_after_timestamp_seconds{pod="good"}', values: 28800x90}
      - {series: 'pyramid_pusher_certificate_not_after_timestamp_seconds{pod="renewed"}', values: 21600x30 86400x60}
    alert_rule_test:
      - {alertname: PyramidCertificateExpiring, eval_time: 60m}
      - alertname: PyramidCertificateExpiring
        eval_time: 61m
        exp_alerts:
          - exp_labels: {severity: critical, pod: writer}
          - exp_labels: {severity: critical, pod: operator}
          - exp_labels: {severity: critical, pod: pusher}
  - interval: 1m
    input_series:
      - {series: 'pyramid_operator_root_certificate_not_after_timestamp_seconds', values: 5187600x150}
    alert_rule_test:
      - {alertname: PyramidRootCertificateExpiring, eval_time: 120m}
      - alertname: PyramidRootCertificateExpiring
        eval_time: 121m
        exp_alerts:
          - exp_labels: {severity: critical}
  - interval: 1m
    input_series:
      - {series: 'pyramid_operator_writer_condition{namespace="a",type="Ready",writer="good",status="True"}', values: 1x20}
      - {series: 'pyramid_operator_writer_condition{namespace="a",type="Ready",writer="bad",status="True"}', values: 0x20}
      - {series: 'pyramid_operator_writer_condition{namespace="a",type="Ready",writer="bad",status="False"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidWriterNotReady, eval_time: 9m}
      - alertname: PyramidWriterNotReady
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, writer: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_operator_writer_condition{namespace="a",type="Degraded",writer="good",status="True"}', values: 0x20}
      - {series: 'pyramid_operator_writer_condition{namespace="a",type="Degraded",writer="good",status="False"}', values: 1x20}
      - {series: 'pyramid_operator_writer_condition{namespace="a",type="Degraded",writer="bad",status="True"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidWriterDegraded, eval_time: 14m}
      - alertname: PyramidWriterDegraded
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, writer: bad}
  - interval: 1m
    input_series:
      - {series: 'pyramid_operator_writer_condition{namespace="a",type="ReplicasSpread",writer="good",status="False"}', values: 0x65}
      - {series: 'pyramid_operator_writer_condition{namespace="a",type="ReplicasSpread",writer="good",status="Unknown"}', values: 1x65}
      - {series: 'pyramid_operator_writer_condition{namespace="a",type="ReplicasSpread",writer="bad",status="False"}', values: 1x65}
    alert_rule_test:
      - {alertname: PyramidReplicasShareNode, eval_time: 59m}
      - alertname: PyramidReplicasShareNode
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, writer: bad}
  - interval: 1m
    input_series:
      # The leader changes, and misses a scrape.
      - {series: 'pyramid_operator_subscription_unresolved{pod="a",namespace="a",subscription="lost",reason="RefNotPermitted"}', values: 1x11 stale}
      - {series: 'pyramid_operator_subscription_unresolved{pod="b",namespace="a",subscription="lost",reason="RefNotPermitted"}', values: _x13 1x5 stale}
      - {series: 'pyramid_operator_subscription_unresolved{pod="a",namespace="a",subscription="new",reason="StreamNotFound"}', values: 1x3 stale}
    alert_rule_test:
      - {alertname: PyramidSubscriptionUnresolved, eval_time: 9m}
      - alertname: PyramidSubscriptionUnresolved
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, subscription: lost}
      - {alertname: PyramidSubscriptionUnresolved, eval_time: 22m}
  - interval: 1m
    input_series:
      # A new reason keeps the timer running.
      - {series: 'pyramid_operator_stream_outbox_not_sending{namespace="a",stream="gone",reason="RowsWaiting"}', values: 1x7 stale}
      - {series: 'pyramid_operator_stream_outbox_not_sending{namespace="a",stream="gone",reason="NoPushers"}', values: _x8 1x12}
      - {series: 'pyramid_operator_stream_outbox_not_sending{namespace="a",stream="job",reason="NeverReported"}', values: 1x20}
      - {series: 'pyramid_operator_stream_outbox_not_sending{namespace="a",stream="paused",reason="Paused"}', values: 1x20}
      - {series: 'pyramid_operator_stream_outbox_not_sending{namespace="a",stream="outage",reason="AdminUnreachable"}', values: 1x20}
      # These are the Streams without an outbox.
      - {series: 'pyramid_operator_object_conditions{type="OutboxSending",status="Unknown",kind="Stream"}', values: 9x20}
    alert_rule_test:
      - {alertname: PyramidOutboxNotSending, eval_time: 14m}
      - alertname: PyramidOutboxNotSending
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, stream: gone}
          - exp_labels: {severity: warning, namespace: a, stream: job}
  - interval: 1m
    input_series:
      - {series: 'pyramid_operator_object_conditions{type="Stalled",status="True",kind="Writer"}', values: 0x20}
      - {series: 'pyramid_operator_object_conditions{type="Stalled",status="True",kind="Stream"}', values: 2x20}
      - {series: 'pyramid_operator_object_conditions{type="Stalled",status="False",kind="Writer"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidObjectsStalled, eval_time: 9m}
      - alertname: PyramidObjectsStalled
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, kind: Stream}
  - interval: 1m
    input_series:
      - {series: 'pyramid_operator_leader{pod="a"}', values: 1x10 0x10 1x20}
      - {series: 'pyramid_operator_leader{pod="b"}', values: 0x40}
    alert_rule_test:
      - {alertname: PyramidOperatorNoLeader, eval_time: 15m}
      - alertname: PyramidOperatorNoLeader
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning}
      - {alertname: PyramidOperatorNoLeader, eval_time: 22m}
  - interval: 1m
    input_series: []
    alert_rule_test:
      - {alertname: PyramidOperatorNoLeader, eval_time: 4m}
      - alertname: PyramidOperatorNoLeader
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning}
  - interval: 1m
    input_series:
      - {series: 'pyramid_operator_reconcile_total{controller="good",result="error"}', values: 0+5x60}
      - {series: 'pyramid_operator_reconcile_total{controller="good",result="ok"}', values: 0+5x60}
      - {series: 'pyramid_operator_reconcile_total{controller="bad",result="error"}', values: 0+6x60}
      - {series: 'pyramid_operator_reconcile_total{controller="bad",result="ok"}', values: 0+5x60}
    alert_rule_test:
      - {alertname: PyramidReconcileFailing, eval_time: 30m}
      - alertname: PyramidReconcileFailing
        eval_time: 31m
        exp_alerts:
          - exp_labels: {severity: warning, controller: bad}
  - interval: 1h
    input_series:
      - {series: 'kube_cronjob_created{namespace="a",cronjob="pyramid-restore-drill"}', values: 0x40}
      - {series: 'kube_cronjob_created{namespace="b",cronjob="pyramid-restore-drill"}', values: 0x40}
      - {series: 'kube_cronjob_created{namespace="b",cronjob="other"}', values: 0x40}
      - {series: 'kube_cronjob_status_last_successful_time{namespace="b",cronjob="pyramid-restore-drill"}', values: '_x10 36000x30'}
    alert_rule_test:
      - {alertname: PyramidRestoreDrillFailed, eval_time: 30h}
      - alertname: PyramidRestoreDrillFailed
        eval_time: 31h
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, cronjob: pyramid-restore-drill}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_subscription_lag_seconds{namespace="a",pod="w",subscription="good"}', values: 600x20}
      - {series: 'pyramid_writer_subscription_lag_unknown{namespace="a",pod="w",subscription="good"}', values: 0x20}
      - {series: 'pyramid_writer_subscription_lag_seconds{namespace="a",pod="w",subscription="paused"}', values: 601x20}
      - {series: 'pyramid_writer_subscription_paused{namespace="a",pod="w",subscription="paused"}', values: 1x20}
      - {series: 'pyramid_writer_subscription_lag_seconds{namespace="a",pod="w",subscription="bad"}', values: 601x6 stale}
      - {series: 'pyramid_writer_subscription_lag_seconds{namespace="a",pod="next-leader",subscription="bad"}', values: _x8 601x12}
      - {series: 'pyramid_writer_subscription_paused{namespace="a",pod="w",subscription="bad"}', values: 0x20}
      - {series: 'pyramid_writer_subscription_lag_unknown{namespace="a",pod="w",subscription="unknown"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidSubscriptionLagging, eval_time: 4m}
      - alertname: PyramidSubscriptionLagging
        eval_time: 5m
        exp_alerts: &lagging
          - exp_labels: {severity: warning, namespace: a, subscription: bad}
          - exp_labels: {severity: warning, namespace: a, subscription: unknown}
      # No leader was scraped in minute 7.
      - {alertname: PyramidSubscriptionLagging, eval_time: 9m, exp_alerts: *lagging}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_subscription_pushers{namespace="a",pod="w",subscription="good"}', values: 1x20}
      - {series: 'pyramid_writer_subscription_lag_records{namespace="a",pod="w",subscription="good"}', values: 5x20}
      - {series: 'pyramid_writer_subscription_pushers{namespace="a",pod="w",subscription="idle"}', values: 0x20}
      - {series: 'pyramid_writer_subscription_lag_records{namespace="a",pod="w",subscription="idle"}', values: 0x20}
      - {series: 'pyramid_writer_subscription_pushers{namespace="a",pod="w",subscription="paused"}', values: 0x20}
      - {series: 'pyramid_writer_subscription_paused{namespace="a",pod="w",subscription="paused"}', values: 1x20}
      - {series: 'pyramid_writer_subscription_pushers{namespace="a",pod="w",subscription="bad"}', values: 0x20}
      - {series: 'pyramid_writer_subscription_lag_records{namespace="a",pod="w",subscription="bad"}', values: 1x20}
      - {series: 'pyramid_writer_subscription_pushers{namespace="a",pod="w",subscription="unknown"}', values: 0x20}
    alert_rule_test:
      - {alertname: PyramidSubscriptionNoPushers, eval_time: 14m}
      - alertname: PyramidSubscriptionNoPushers
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, subscription: bad}
          - exp_labels: {severity: warning, namespace: a, subscription: unknown}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_subscription_last_parked_timestamp_seconds{namespace="a",pod="w",subscription="good"}', values: 0x70}
      - {series: 'pyramid_writer_subscription_last_parked_timestamp_seconds{namespace="a",pod="w",subscription="bad"}', values: 0 60x70}
    alert_rule_test:
      - {alertname: PyramidRecordsParked, eval_time: 0m}
      - alertname: PyramidRecordsParked
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, subscription: bad}
      - {alertname: PyramidRecordsParked, eval_time: 64m}
  - interval: 1m
    input_series:
      - {series: 'pyramid_writer_subscription_expiring_records{namespace="a",pod="w",subscription="good"}', values: 0x20}
      - {series: 'pyramid_writer_subscription_expiring_records{namespace="a",pod="w",subscription="bad"}', values: 1x20}
    alert_rule_test:
      - {alertname: PyramidUnreadRecordsExpiring, eval_time: 0m}
      - alertname: PyramidUnreadRecordsExpiring
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, subscription: bad}
