# promtool test rules tools/monitoring/alerts.test.yml
# Each series has one sample per minute. A fault begins at minute 2, and `ALERTS` shows that no other alert fires.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series: [{series: 'up{job="tidelog", instance="db2:7180"}', values: 1 1 0x15 1x40}]
    promql_expr_test: &alone
      - {eval_time: 1m, expr: ALERTS}
      - {eval_time: 15m, expr: count(ALERTS), exp_samples: [{value: 1}]}
      - {eval_time: 50m, expr: ALERTS}
    alert_rule_test:
      - {alertname: TidelogNodeDown, eval_time: 3m}
      - alertname: TidelogNodeDown
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: tidelog, instance: "db2:7180", severity: critical}
            exp_annotations: {summary: "The node at db2:7180 is down or unreachable", runbook: docs/operations/runbooks/node-down.md}

  - interval: 1m
    input_series: [{series: 'tidelog_live{node="2"}', values: 1 1 0x15 1x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogNodeHangs, eval_time: 1m}
      - alertname: TidelogNodeHangs
        eval_time: 2m
        exp_alerts:
          - exp_labels: {node: 2, severity: critical}
            exp_annotations: {summary: "A shard of node 2 is hung", runbook: docs/operations/runbooks/node-hangs.md}

  - interval: 1m
    input_series: [{series: 'tidelog_replicas_leaderless{node="2"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogLeaderless, eval_time: 2m}
      - alertname: TidelogLeaderless
        eval_time: 3m
        exp_alerts:
          - exp_labels: {node: 2, severity: critical}
            exp_annotations: {summary: "Node 2 has replicas without a leader", runbook: docs/operations/runbooks/leaderless.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="partition_stuck"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogPartitionStuck, eval_time: 2m}
      - alertname: TidelogPartitionStuck
        eval_time: 3m
        exp_alerts:
          - exp_labels: {node: 2, severity: critical}
            exp_annotations: {summary: "A partition on node 2 is not committing or applying entries", runbook: docs/operations/runbooks/partition-stuck.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="disk_full"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogDiskFull, eval_time: 1m}
      - alertname: TidelogDiskFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {node: 2, severity: critical}
            exp_annotations: {summary: "The disk of node 2 is full", runbook: docs/operations/runbooks/disk-full.md}

  - interval: 1m
    input_series: [{series: 'tidelog_disk_free_bytes{node="2"}', values: 1000 1000-20x25 500x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogDiskFilling, eval_time: 21m}
      - alertname: TidelogDiskFilling
        eval_time: 22m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "The disk of node 2 will be full within four hours", runbook: docs/operations/runbooks/disk-filling.md}

  - interval: 1m
    input_series: [{series: 'tidelog_partitions_under_replicated{node="2"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogUnderReplicated, eval_time: 6m}
      - alertname: TidelogUnderReplicated
        eval_time: 7m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "Node 2 leads under-replicated partitions", runbook: docs/operations/runbooks/under-replicated.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="disk_slow"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogDiskSlow, eval_time: 3m}
      - alertname: TidelogDiskSlow
        eval_time: 4m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "The disk of node 2 has slow or stalled writes", runbook: docs/operations/runbooks/disk-slow.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="node_slow"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogNodeSlow, eval_time: 3m}
      - alertname: TidelogNodeSlow
        eval_time: 4m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "The event loop of node 2 pauses frequently", runbook: docs/operations/runbooks/node-slow.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="peer_unreachable"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogBadLink, eval_time: 3m}
      - alertname: TidelogBadLink
        eval_time: 4m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "Node 2 has a slow or broken network link to a running peer", runbook: docs/operations/runbooks/bad-link.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="clock_skew"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogClockSkew, eval_time: 6m}
      - alertname: TidelogClockSkew
        eval_time: 7m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "The clock of node 2 is skewed or has jumped", runbook: docs/operations/runbooks/clock-skew.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="corruption"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogCorruption, eval_time: 1m}
      - alertname: TidelogCorruption
        eval_time: 2m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "Node 2 has found corruption in its WAL", runbook: docs/operations/runbooks/corruption.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="move_stuck"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogMoveStuck, eval_time: 6m}
      - alertname: TidelogMoveStuck
        eval_time: 7m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "Node 2 reports a stuck replica move", runbook: docs/operations/runbooks/move-stuck.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="cursor_behind"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogCursorBehind, eval_time: 6m}
      - alertname: TidelogCursorBehind
        eval_time: 7m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "A lagging cursor retains a large backlog on node 2", runbook: docs/operations/runbooks/cursor-behind.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="possible_loss"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogPossibleLoss, eval_time: 2m}
      - alertname: TidelogPossibleLoss
        eval_time: 3m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "A partition on node 2 may have given up acknowledged records", runbook: docs/operations/runbooks/possible-loss.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="backup_old"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogBackupOld, eval_time: 6m}
      - alertname: TidelogBackupOld
        eval_time: 7m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "The last complete backup is too old", runbook: docs/operations/runbooks/backup-old.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="certificate_expires"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogCertificateExpires, eval_time: 6m}
      - alertname: TidelogCertificateExpires
        eval_time: 7m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "The TLS certificate of node 2 expires soon", runbook: docs/operations/runbooks/certificate-expires.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="group_stuck"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogGroupStuck, eval_time: 2m}
      - alertname: TidelogGroupStuck
        eval_time: 3m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "A Kafka consumer group that node 2 coordinates makes no progress", runbook: docs/operations/runbooks/group-stuck.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="compaction_failing"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogCompactionFailing, eval_time: 6m}
      - alertname: TidelogCompactionFailing
        eval_time: 7m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "Node 2 keeps failing to compact a topic", runbook: docs/operations/runbooks/compaction-failing.md}

  - interval: 1m
    input_series: [{series: 'tidelog_alarm_active{node="2", kind="archive_failing"}', values: 0 0 1x15 0x40}]
    promql_expr_test: *alone
    alert_rule_test:
      - {alertname: TidelogArchiveFailing, eval_time: 6m}
      - alertname: TidelogArchiveFailing
        eval_time: 7m
        exp_alerts:
          - exp_labels: {node: 2, severity: warning}
            exp_annotations: {summary: "Node 2 cannot use the bucket for tiered storage", runbook: docs/operations/runbooks/archive-failing.md}

  - name: a bad link is reported only in the cluster whose nodes are healthy
    interval: 1m
    input_series:
      - {series: 'tidelog_alarm_active{job="tidelog-a", node="1", kind="peer_slow"}', values: 1x9}
      - {series: 'tidelog_alarm_active{job="tidelog-b", node="1", kind="peer_slow"}', values: 1x9}
      - {series: 'tidelog_alarm_active{job="tidelog-c", node="1", kind="peer_slow"}', values: 1x9}
      - {series: 'tidelog_alarm_active{job="tidelog-d", node="1", kind="peer_slow"}', values: 1x9}
      - {series: 'up{job="tidelog-a"}', values: 0x9}
      - {series: 'tidelog_live{job="tidelog-b", node="2"}', values: 0x9}
      - {series: 'tidelog_alarm_active{job="tidelog-c", node="2", kind="node_slow"}', values: 1x9}
    promql_expr_test:
      - eval_time: 9m
        expr: count by (job) (ALERTS{alertname="TidelogBadLink"})
        exp_samples: [{labels: '{job="tidelog-d"}', value: 1}]

  - name: another program's job, a disk that fills slowly and one large file raise nothing
    interval: 1m
    input_series:
      - {series: 'up{job="other"}', values: 0x30}
      - {series: 'tidelog_disk_free_bytes{node="2"}', values: 1000-2x30}
      - {series: 'tidelog_disk_free_bytes{node="3"}', values: 1000x4 500x25}
    promql_expr_test: [{eval_time: 30m, expr: 'count_over_time(ALERTS{alertstate="firing"}[30m])'}]
