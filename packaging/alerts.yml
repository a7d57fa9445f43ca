# Prometheus alert rules. Scrape /metrics on the --health address of every server.
# docs/operate/monitoring.md explains how to respond to each alert.
groups:
  - name: raft
    rules:
      - alert: RaftDown
        expr: up{job=~"raft|.*etcd.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is down or cannot be scraped"
      - alert: RaftNoLeader
        expr: etcd_server_has_leader == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader; run raft why"
      - alert: RaftNoCommits
        expr: etcd_server_proposals_pending > 0 and rate(etcd_server_proposals_committed_total[1m]) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has pending entries but is not committing any; run raft why"
      - alert: RaftAddressClaimed
        expr: raft_conflicting_clusters > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports split brain: two clusters have a member at the same address; run raft status"
      - alert: RaftMemberDiffers
        expr: raft_diverged > 0 or raft_state_differs > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a diverged log or a state hash mismatch; keep its data and run raft status"
      - alert: RaftMemberDamaged
        expr: raft_damaged > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has corrupt data and has not been repaired yet; run raft why"
      - alert: RaftMemberRepaired
        expr: raft_repairs > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was repaired after data corruption; check its disk"
      - alert: RaftTwoClusters
        expr: count(count by (cluster) (raft_info{cluster!=""})) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The scraped servers belong to more than one cluster; check for split brain"
      - alert: RaftDiskHangs
        expr: raft_wal_write_pending_seconds > 5
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has been waiting {{ $value }} s for a WAL write to finish; check its disk"
      - alert: RaftDiskNearlyFull
        expr: raft_disk_free_bytes < 2e9
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanize1024 }}B of free disk space"
      - alert: RaftProblems
        expr: raft_problems > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $value }} health problem(s); run raft status"
      - alert: RaftLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value }} leader changes in 15 minutes"
      - alert: RaftSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a p99 WAL fsync latency of {{ $value }} s"
      - alert: RaftStateNearlyFull
        expr: (raft_state_bytes{what!="history"} / raft_state_max_bytes or label_replace(etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes, "what", "map", "", "")) > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of a storage limit ({{ $labels.what }})"
      - alert: RaftNotApplied
        expr: etcd_server_proposals_committed_total - etcd_server_proposals_applied_total > 10000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} committed entries that are not applied yet"
      - alert: RaftRequestsRefused
        expr: rate(raft_client_requests_refused_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is rejecting client requests; run raft why"
      - alert: RaftStandbyBehind
        expr: raft_standby_lag_seconds > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the standby is {{ $value | humanizeDuration }} behind its source; run raft status"
      - alert: RaftStandbyProblem
        expr: raft_standby_problem == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the standby is not following its source and may hold the only copy of some data; run raft why"
      - alert: RaftRestarted
        expr: raft_uptime_seconds < 60
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} restarted less than a minute ago"
      - alert: RaftCertificateExpires
        expr: raft_certificate_valid_seconds < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a TLS certificate that expires in {{ $value | humanizeDuration }}"
      - alert: RaftBackupBehind
        expr: raft_backup_lag_seconds > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the backup is {{ $value | humanizeDuration }} behind; run raft why"
      - alert: RaftBackupFails
        expr: raft_backup_failing == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write to the backup target; run raft why"
      - alert: RaftBackupNotWritten
        expr: max(raft_backup_configured) == 1 unless count(raft_backup_lag_seconds)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "No server is writing the backup: there is no leader, or the leader was started without --backup"
