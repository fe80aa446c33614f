# Prometheus alert rules for kvnode. The name of the scrape job must contain "kvnode".
# Each expression ends in a comparison with a number, which is the threshold to adjust.
# The rules on `up` leave out the archiver, which is not a member, whatever job scrapes it.
groups:
  - name: kvnode
    rules:
      # A pod that is deleted or Pending is not scraped at all, so it has no `up`. The other members
      # then raise KvnodePeerUnreachable.
      - alert: KvnodeMemberDown
        expr: (up{job=~".*kvnode.*"} unless last_over_time(kvnode_archive_lag_seconds[7d])) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer scrapes."
          runbook_url: docs/guides/troubleshooting.md#a-member-is-lost

      - alert: KvnodePeerUnreachable
        expr: etcd_network_active_peers{job=~".*kvnode.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no connection to member {{ $labels.Remote }}."
          runbook_url: docs/guides/troubleshooting.md#a-member-is-lost

      - alert: KvnodeNoLeader
        expr: etcd_server_has_leader{job=~".*kvnode.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader, so its requests fail."
          runbook_url: docs/guides/troubleshooting.md#the-quorum-is-lost

      # If all pods are gone, the last term remembers the members for an hour. It counts only while
      # no member answers, because a pod's successor may have other labels.
      - alert: KvnodeClusterDown
        expr: |-
          max without (instance, pod) (
            (up{job=~".*kvnode.*"} unless last_over_time(kvnode_archive_lag_seconds[7d]))
            or (0 * last_over_time(up{job=~".*kvnode.*"}[1h])
              unless last_over_time(kvnode_archive_lag_seconds[7d])
              unless on (namespace, job) kvnode_process_restarts_total)) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No member of {{ $labels.job }} answers scrapes."
          runbook_url: docs/guides/troubleshooting.md#the-quorum-is-lost

      - alert: KvnodeMemberLags
        expr: |-
          max by (namespace, job) (
            min_over_time(etcd_server_proposals_committed_total{job=~".*kvnode.*"}[2m]))
          - on (namespace, job) group_right
            etcd_server_proposals_applied_total{job=~".*kvnode.*"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lacks {{ $value }} entries that are two minutes old."
          runbook_url: docs/guides/troubleshooting.md#failover-to-a-standby-site

      - alert: KvnodeClusterIdMismatch
        expr: increase(kvnode_cluster_id_mismatches_total{job=~".*kvnode.*"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is contacted by a member with another cluster's data."
          runbook_url: docs/guides/troubleshooting.md#a-member-belongs-to-another-cluster

      - alert: KvnodeQuotaAlmostUsed
        expr: |-
          etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*kvnode.*"}
            / etcd_server_quota_backend_bytes{job=~".*kvnode.*"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota."
          runbook_url: docs/guides/troubleshooting.md#the-disk-or-the-quota-is-full

      - alert: KvnodeNoSpaceAlarm
        expr: etcd_debugging_server_alarms{job=~".*kvnode.*", alarm_type="NOSPACE"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes, because the alarm NOSPACE is active."
          runbook_url: docs/guides/troubleshooting.md#the-disk-or-the-quota-is-full

      - alert: KvnodeDiskFull
        expr: kvnode_disk_full{job=~".*kvnode.*"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes, because its disk is full."
          runbook_url: docs/guides/troubleshooting.md#the-disk-or-the-quota-is-full

      - alert: KvnodeFlushesFail
        expr: increase(kvnode_memtable_flush_failures_total{job=~".*kvnode.*"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} has no space to flush a memtable."
          runbook_url: docs/guides/troubleshooting.md#the-disk-or-the-quota-is-full

      - alert: KvnodeCertificateExpiresSoon
        expr: (kvnode_certificate_end_seconds{job=~".*kvnode.*"} - time()) / 86400 < 14
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            The {{ $labels.certificate }} certificate of {{ $labels.instance }}
            expires in {{ $value | printf "%.0f" }} days.
          runbook_url: docs/guides/troubleshooting.md#a-certificate-has-expired

      - alert: KvnodeConnectionsNearLimit
        expr: kvnode_connections_bytes / kvnode_connections_limit_bytes > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} has {{ $value | humanizePercentage }} of the connections that
            fit into its memory.
          runbook_url: docs/guides/troubleshooting.md#there-are-too-many-connections

      - alert: KvnodeOpenFilesNearLimit
        expr: (process_open_fds / process_max_fds and kvnode_connections_bytes) > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors.
          runbook_url: docs/guides/troubleshooting.md#there-are-too-many-connections

      - alert: KvnodeClockSkew
        expr: kvnode_peer_clock_skew_seconds{job=~".*kvnode.*"} > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            The clocks of {{ $labels.instance }} and of member {{ $labels.Remote }}
            differ by {{ $value | humanizeDuration }}.
          runbook_url: docs/guides/troubleshooting.md#the-clocks-differ

      - alert: KvnodeSlowDisk
        expr: |-
          histogram_quantile(0.99,
            rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*kvnode.*"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} needs {{ $value | humanizeDuration }} to fsync its WAL (p99).
          runbook_url: docs/guides/troubleshooting.md#requests-are-slow

      - alert: KvnodeSlowNetwork
        expr: |-
          histogram_quantile(0.99,
            rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~".*kvnode.*"}[5m])) > 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            A round trip from {{ $labels.instance }} to member {{ $labels.To }}
            takes {{ $value | humanizeDuration }} (p99).
          runbook_url: docs/guides/troubleshooting.md#requests-are-slow

      - alert: KvnodeFrequentElections
        expr: increase(etcd_server_leader_changes_seen_total{job=~".*kvnode.*"}[15m]) > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }} saw {{ $value | printf "%.0f" }} leaders in 15 minutes.
          runbook_url: docs/guides/troubleshooting.md#requests-are-slow

      # Only gRPC has the label grpc_type, so each port is judged by itself. Lock and Campaign wait
      # until their deadline by design, and Leader fails whenever an election has no candidate.
      # Check and List are gRPC's health checks, whose job is to turn clients away from a member.
      - alert: KvnodeRequestsFail
        expr: |-
          sum without (grpc_code, grpc_method, grpc_service) (
            rate(grpc_server_handled_total{job=~".*kvnode.*", grpc_type="unary",
              grpc_method!~"Lock|Campaign|Leader|Check|List",
              grpc_code=~"Unknown|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m])
            or rate(kvnode_native_handled_total{
              grpc_code=~"Unknown|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m]))
          / sum without (grpc_code, grpc_method, grpc_service) (
            rate(grpc_server_handled_total{job=~".*kvnode.*", grpc_type="unary",
              grpc_method!~"Lock|Campaign|Leader|Check|List"}[5m])
            or rate(kvnode_native_handled_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanizePercentage }} of its calls."
          runbook_url: docs/guides/troubleshooting.md#requests-are-slow

      - alert: KvnodeCorruptAlarm
        expr: etcd_debugging_server_alarms{job=~".*kvnode.*", alarm_type="CORRUPT"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The alarm CORRUPT is still active for member {{ $labels.server_id }}."
          runbook_url: docs/guides/troubleshooting.md#data-is-corrupt

      # The counter shows a quarantine between two scrapes. The gauge shows one that began before the
      # first scrape of a new pod, or that has lasted for over an hour.
      - alert: KvnodeMemberQuarantined
        expr: |-
          increase(kvnode_quarantines_total{job=~".*kvnode.*"}[1h])
            + max_over_time(kvnode_quarantined{job=~".*kvnode.*"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} had corrupt data in the last hour."
          runbook_url: docs/guides/troubleshooting.md#data-is-corrupt

      - alert: KvnodeProcessRestarts
        expr: increase(kvnode_process_restarts_total{job=~".*kvnode.*"}[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "Processes of {{ $labels.instance }} keep crashing."
          runbook_url: docs/guides/troubleshooting.md#a-process-keeps-crashing

      - alert: KvnodeProcessHangs
        expr: kvnode_process_silence_seconds{job=~".*kvnode.*"} > 15
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.process }} of {{ $labels.instance }} makes no progress."
          runbook_url: docs/guides/troubleshooting.md#a-process-hangs

      - alert: KvnodeWritesWaitForDisk
        expr: rate(kvnode_write_stall_seconds_total{job=~".*kvnode.*"}[2m]) > 0.9
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Writes on {{ $labels.instance }} keep waiting for the database's disk."
          runbook_url: docs/guides/troubleshooting.md#requests-are-slow

      - alert: KvnodeBackupOverdue
        expr: min without (instance, pod) (kvnode_backup_age_seconds{job=~".*kvnode.*"}) / 3600 > 26
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            The last backup of {{ $labels.job }} is {{ $value | printf "%.0f" }} hours old.
          runbook_url: docs/guides/troubleshooting.md#a-backup-is-overdue

      - alert: KvnodeArchiveLags
        expr: min without (instance, pod) (kvnode_archive_lag_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The backup archive of {{ $labels.job }} lacks the last {{ $value | humanizeDuration }}.
          runbook_url: docs/guides/troubleshooting.md#continuous-backup-lags

      - alert: KvnodeArchiveSnapshotsFail
        expr: min without (instance, pod) (kvnode_archive_snapshot_failures) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The archiver of {{ $labels.job }} can't take snapshots."
          runbook_url: docs/guides/troubleshooting.md#the-archiver-takes-no-snapshots

      - alert: KvnodeArchiveLostFiles
        expr: increase(kvnode_archive_losses_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Files have disappeared from the backup archive of {{ $labels.job }}."
          runbook_url: docs/guides/troubleshooting.md#continuous-backup-lags

      - alert: KvnodeRestoreWouldAsk
        expr: max without (instance, pod) (kvnode_archive_lineages) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The backup archive of {{ $labels.job }} has the data of {{ $value }} clusters."
          runbook_url: docs/guides/troubleshooting.md#the-backup-archive-has-several-lineages

      - alert: KvnodeArchiverDown
        expr: |-
          (count without (instance, pod) (kvnode_archive_lag_seconds) or 0 *
            count without (instance, pod) (last_over_time(kvnode_archive_lag_seconds[7d]))) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The archiver of {{ $labels.job }} has stopped."
          runbook_url: docs/guides/troubleshooting.md#continuous-backup-lags

      - alert: KvnodeNoBackup
        expr: |-
          (count without (instance, pod) (kvnode_backup_age_seconds{job=~".*kvnode.*"})
            or 0 * count without (instance, pod) (
              up{job=~".*kvnode.*"} unless last_over_time(kvnode_archive_lag_seconds[7d]))) == 0
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: "No backup of {{ $labels.job }} has ever succeeded."
          runbook_url: docs/guides/troubleshooting.md#a-backup-is-overdue
