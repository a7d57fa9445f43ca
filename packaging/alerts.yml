# Alert rules for Prometheus. Scrape /metrics of every server, at the address of --health.
groups:
  - name: raft
    rules:
      - alert: RaftDown
        expr: up{job=~"raft|.*etcd.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the server does not answer"
      - alert: RaftNoLeader
        expr: etcd_server_has_leader == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: knows no leader; see raft why"
      - alert: RaftNoCommits
        expr: etcd_server_proposals_pending > 0 and rate(etcd_server_proposals_committed_total[1m]) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: entries wait, and none is committed"
      - alert: RaftAddressClaimed
        expr: raft_conflicting_clusters > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: two clusters have a member at one address; see raft status"
      - alert: RaftMemberDiffers
        expr: raft_diverged > 0 or raft_state_differs > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: differs from other members; see raft status"
      - alert: RaftMemberDamaged
        expr: raft_damaged > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: has damaged files, and no leader repairs it; see raft why"
      - alert: RaftMemberRepaired
        expr: raft_repairs > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: was repaired after damage; check its disk"
      - alert: RaftTwoClusters
        expr: count(count by (cluster) (raft_info{cluster!=""})) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "servers belong to different clusters"
      - alert: RaftDiskHangs
        expr: raft_wal_write_pending_seconds > 5
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: a write to the log has taken {{ $value }} s and is not finished"
      - alert: RaftDiskNearlyFull
        expr: raft_disk_free_bytes < 2e9
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanize1024 }}B are free on the disk"
      - alert: RaftProblems
        expr: raft_problems > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: has {{ $value }} problems; see raft status"
      - alert: RaftLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the leader changed {{ $value }} times in 15 minutes"
      - alert: RaftSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: 1 of 100 syncs takes longer than {{ $value }} s"
      - alert: RaftStateNearlyFull
        expr: (raft_state_bytes{what!="history"} / raft_state_max_bytes or label_replace(etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes, "what", "map", "", "")) > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanizePercentage }} of the limit of {{ $labels.what }} are used"
      - alert: RaftNotApplied
        expr: etcd_server_proposals_committed_total - etcd_server_proposals_applied_total > 10000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} committed entries are not applied"
      - alert: RaftRequestsRefused
        expr: rate(raft_client_requests_refused_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: refuses requests; see raft why"
      - alert: RaftStandbyBehind
        expr: raft_standby_lag_seconds > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the standby is {{ $value | humanizeDuration }} behind its source; see raft status"
      - alert: RaftStandbyProblem
        expr: raft_standby_problem == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the standby does not follow its source, and may have the only copy; see raft why"
      - alert: RaftRestarted
        expr: raft_uptime_seconds < 60
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }}: has restarted"
      - alert: RaftCertificateExpires
        expr: raft_certificate_valid_seconds < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the certificate for clients ends in {{ $value | humanizeDuration }}"
      - alert: RaftBackupBehind
        expr: raft_backup_lag_seconds > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a restore would lack the last {{ $value | humanizeDuration }}; see raft why"
      - alert: RaftBackupFails
        expr: raft_backup_failing == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: cannot write the backup; see raft why"
      - alert: RaftBackupNotWritten
        expr: max(raft_backup_configured) == 1 unless count(raft_backup_lag_seconds)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "nobody writes the backup: there is no leader, or it lacks --backup"
