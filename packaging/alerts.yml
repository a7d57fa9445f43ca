# Prometheus alert rules. Scrape /metrics on the --health address of every server.
# docs/operate/monitoring.md explains how to respond to each alert.
# The target labels cluster, namespace and job tell clusters apart. Only job is required.
groups:
  - name: raft
    rules:
      # The servers diagnose the cluster as `raft status` does. These rules only forward the findings.
      - alert: RaftCritical
        expr: max by (cluster, namespace, job, kind, member) (raft_finding{severity="critical"})
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.member }}: {{ $labels.kind }}; run raft why"
      - alert: RaftWarning
        expr: max by (cluster, namespace, job, kind, member) (raft_finding{severity!="critical"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }}: {{ $labels.kind }}; run raft why"

      # No single server can report these conditions.
      - alert: RaftDown
        expr: up{job=~"raft|raft-.*|.*etcd.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is down or cannot be scraped"
      - alert: RaftTwoClusters
        expr: count by (cluster, namespace, job) (count by (cluster, namespace, job, cluster_id) (raft_info{cluster_id!=""})) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The servers of {{ $labels.job }} belong to more than one cluster; check for split brain"
      - alert: RaftBackupNotWritten
        expr: >-
          max by (cluster, namespace, job) (raft_backup_configured) == 1
          unless count by (cluster, namespace, job) (raft_backup_lag_seconds)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "No server is writing the backup: there is no leader, or the leader cannot upload; run raft why"
      - alert: RaftBackupNotVerified
        expr: >-
          max by (cluster, namespace, job) (raft_backup_verified_age_seconds)
          > max by (cluster, namespace, job) (raft_backup_verified_age_limit_seconds)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The changes of the last {{ $value | humanizeDuration }} are not known to be restorable; run raft why"

      # These report past events. The cluster may be healthy again.
      - alert: RaftMemberRepaired
        expr: raft_repairs > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was repaired after data corruption; check its disk"
      - alert: RaftLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value }} leader changes in 15 minutes"
      - alert: RaftRestarted
        expr: raft_uptime_seconds < 60
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} restarted less than a minute ago"
