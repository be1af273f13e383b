# Alert rules for Prometheus. Each cluster needs its own scrape job, with a name that begins with "tidelog".
# The nodes evaluate most conditions themselves, and export them as alarms in the metric `tidelog_alarm_active`.
# docs/operations/monitoring.md lists the thresholds.
groups:
  - name: tidelog
    rules:
      - alert: TidelogNodeDown
        expr: up{job=~"tidelog.*"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The node at {{ $labels.instance }} is down or unreachable
          runbook: docs/operations/runbooks/node-down.md

      - alert: TidelogNodeHangs
        expr: min by (job, cluster, node) (tidelog_live) == 0
        labels: {severity: critical}
        annotations:
          summary: A shard of node {{ $labels.node }} is hung
          runbook: docs/operations/runbooks/node-hangs.md

      - alert: TidelogLeaderless
        expr: sum by (job, cluster, node) (tidelog_replicas_leaderless) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.node }} has replicas without a leader
          runbook: docs/operations/runbooks/leaderless.md

      - alert: TidelogPartitionStuck
        expr: max by (job, cluster, node) (tidelog_alarm_active{kind="partition_stuck"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A partition on node {{ $labels.node }} is not committing or applying entries
          runbook: docs/operations/runbooks/partition-stuck.md

      - alert: TidelogDiskFull
        expr: max by (job, cluster, node) (tidelog_alarm_active{kind="disk_full"}) == 1
        labels: {severity: critical}
        annotations:
          summary: The disk of node {{ $labels.node }} is full
          runbook: docs/operations/runbooks/disk-full.md

      # `for` is as long as the window, so that a one-time drop in free space does not fire the alert.
      - alert: TidelogDiskFilling
        expr: min by (job, cluster, node) (predict_linear(tidelog_disk_free_bytes[20m], 4 * 3600)) < 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: The disk of node {{ $labels.node }} will be full within four hours
          runbook: docs/operations/runbooks/disk-filling.md

      - alert: TidelogUnderReplicated
        expr: sum by (job, cluster, node) (tidelog_partitions_under_replicated) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} leads under-replicated partitions
          runbook: docs/operations/runbooks/under-replicated.md

      - alert: TidelogDiskSlow
        expr: max by (job, cluster, node) (tidelog_alarm_active{kind="disk_slow"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The disk of node {{ $labels.node }} has slow or stalled writes
          runbook: docs/operations/runbooks/disk-slow.md

      - alert: TidelogNodeSlow
        expr: max by (job, cluster, node) (tidelog_alarm_active{kind="node_slow"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The event loop of node {{ $labels.node }} pauses frequently
          runbook: docs/operations/runbooks/node-slow.md

      # Suppressed while any node is down, hung or slow, because those conditions have their own alerts.
      - alert: TidelogBadLink
        expr: |
          max by (job, cluster, node) (tidelog_alarm_active{kind=~"peer_unreachable|peer_slow"}) == 1
          unless on (job) (up == 0 or tidelog_live == 0 or tidelog_alarm_active{kind="node_slow"} == 1)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} has a slow or broken network link to a running peer
          runbook: docs/operations/runbooks/bad-link.md

      - alert: TidelogClockSkew
        expr: max by (job, cluster, node) (tidelog_alarm_active{kind="clock_skew"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clock of node {{ $labels.node }} is skewed or has jumped
          runbook: docs/operations/runbooks/clock-skew.md

      - alert: TidelogCorruption
        expr: max by (job, cluster, node) (tidelog_alarm_active{kind="corruption"}) == 1
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} has found corruption in its WAL
          runbook: docs/operations/runbooks/corruption.md

      # `for` hides the moment in which a restore has begun a recovery epoch, but has not cleared the alarm yet.
      - alert: TidelogPossibleLoss
        expr: max by (job, cluster, node) (tidelog_alarm_active{kind="possible_loss"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A partition on node {{ $labels.node }} may have given up acknowledged records
          runbook: docs/operations/runbooks/possible-loss.md

      - alert: TidelogMoveStuck
        expr: max by (job, cluster, node) (tidelog_alarm_active{kind="move_stuck"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} reports a stuck replica move
          runbook: docs/operations/runbooks/move-stuck.md

      - alert: TidelogCursorBehind
        expr: max by (job, cluster, node) (tidelog_alarm_active{kind="cursor_behind"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A lagging cursor retains a large backlog on node {{ $labels.node }}
          runbook: docs/operations/runbooks/cursor-behind.md

      - alert: TidelogBackupOld
        expr: max by (job, cluster, node) (tidelog_alarm_active{kind="backup_old"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The last complete backup is too old
          runbook: docs/operations/runbooks/backup-old.md

      - alert: TidelogCertificateExpires
        expr: max by (job, cluster, node) (tidelog_alarm_active{kind="certificate_expires"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The TLS certificate of node {{ $labels.node }} expires soon
          runbook: docs/operations/runbooks/certificate-expires.md

      - alert: TidelogGroupStuck
        expr: max by (job, cluster, node) (tidelog_alarm_active{kind="group_stuck"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A Kafka consumer group that node {{ $labels.node }} coordinates makes no progress
          runbook: docs/operations/runbooks/group-stuck.md

      - alert: TidelogCompactionFailing
        expr: max by (job, cluster, node) (tidelog_alarm_active{kind="compaction_failing"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} keeps failing to compact a topic
          runbook: docs/operations/runbooks/compaction-failing.md

      - alert: TidelogArchiveFailing
        expr: max by (job, cluster, node) (tidelog_alarm_active{kind="archive_failing"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} cannot use the bucket for tiered storage
          runbook: docs/operations/runbooks/archive-failing.md
