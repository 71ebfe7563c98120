# Fires if no restore drill has succeeded for 30 hours. Needs the Prometheus operator and kube-state-metrics.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: pyramid-restore-drill
spec:
  groups:
    - name: pyramid-restore-drill
      rules:
        - alert: PyramidRestoreDrillFailed
          # Until the first success, the creation time of the CronJob is used.
          expr: >-
            time() - max by (namespace, cronjob)
            (kube_cronjob_status_last_successful_time{cronjob="pyramid-restore-drill"}
            or kube_cronjob_created{cronjob="pyramid-restore-drill"}) > 30 * 3600
          labels:
            severity: warning
          annotations:
            summary: No restore drill has succeeded for 30 hours; a lost Writer may not be recoverable.
            runbook_url: docs/reference/alerts.md#pyramidrestoredrillfailed
