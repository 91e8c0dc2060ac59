# Unit tests of the alert rules: `promtool test rules alerts.test.yaml`. The series have one sample per minute.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  # A failover is ignored, and a lost quorum is not.
  - interval: 1m
    input_series:
      - { series: 'synod_replica_info{job="synod",cluster_name="synod",instance="r1"}', values: 1x20 }
      - { series: 'synod_is_leader{job="synod",cluster_name="synod",instance="r1"}', values: 1 1 0 0 0 0 0 0 0 0 }
      - { series: 'synod_is_leader{job="synod",cluster_name="synod",instance="r2"}', values: 0 0 0 1 1 0 0 0 0 0 }
    alert_rule_test:
      - { alertname: SynodNoLeader, eval_time: 3m, exp_alerts: [] }
      - { alertname: SynodNoLeader, eval_time: 5m, exp_alerts: [] }
      - alertname: SynodNoLeader
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: synod, cluster_name: synod }
            exp_annotations:
              summary: The cluster synod has no leader, or none that Prometheus can reach.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodnoleader

  # Another cluster's leader under the same job does not count.
  - interval: 1m
    input_series:
      - { series: 'synod_replica_info{job="synod",cluster_name="eu",instance="r1"}', values: 1x9 }
      - { series: 'synod_is_leader{job="synod",cluster_name="eu",instance="r1"}', values: 1x9 }
      - { series: 'synod_replica_info{job="synod",cluster_name="us",instance="r4"}', values: 1x9 }
      - { series: 'synod_is_leader{job="synod",cluster_name="us",instance="r4"}', values: 0x9 }
    alert_rule_test:
      - alertname: SynodNoLeader
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: critical, job: synod, cluster_name: us }
            exp_annotations:
              summary: The cluster us has no leader, or none that Prometheus can reach.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodnoleader

  # Every replica has disappeared.
  - interval: 1m
    input_series:
      - { series: 'synod_replica_info{job="synod",cluster_name="synod",instance="r1"}', values: 1 1 stale }
      - { series: 'synod_is_leader{job="synod",cluster_name="synod",instance="r1"}', values: 1 1 stale }
    alert_rule_test:
      - { alertname: SynodNoLeader, eval_time: 1m, exp_alerts: [] }
      - alertname: SynodNoLeader
        eval_time: 1h
        exp_alerts:
          - exp_labels: { severity: critical, job: synod, cluster_name: synod }
            exp_annotations:
              summary: The cluster synod has no leader, or none that Prometheus can reach.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodnoleader

  # One peer that reaches the replica is enough.
  - interval: 1m
    input_series:
      - { series: 'synod_peer_connected{job="synod",cluster_name="synod",instance="r1",peer="3"}', values: 0x20 }
      - { series: 'synod_peer_connected{job="synod",cluster_name="synod",instance="r2",peer="3"}', values: 1x4 0x15 }
    alert_rule_test:
      - { alertname: SynodReplicaDown, eval_time: 7m, exp_alerts: [] }
      - alertname: SynodReplicaDown
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: warning, job: synod, cluster_name: synod, peer: "3" }
            exp_annotations:
              summary: No replica of synod is connected to replica 3.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodreplicadown

  # It is not reported while the cluster has no leader.
  - interval: 1m
    input_series:
      - { series: 'synod_ready{job="synod",cluster_name="synod",instance="r1"}', values: 0x9 1x10 }
      - { series: 'synod_is_leader{job="synod",cluster_name="synod",instance="r1"}', values: 0x9 1x10 }
      - { series: 'synod_ready{job="synod",cluster_name="synod",instance="r2"}', values: 0x20 }
    alert_rule_test:
      - { alertname: SynodReplicaNotReady, eval_time: 9m, exp_alerts: [] }
      - alertname: SynodReplicaNotReady
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: synod, cluster_name: synod, instance: r2 }
            exp_annotations:
              summary: The replica r2 runs, but is not ready.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodreplicanotready

  # A warning persists.
  - interval: 1m
    input_series:
      - { series: 'synod_warnings{job="synod",cluster_name="synod",instance="r1"}', values: 1x20 }
      - { series: 'synod_warnings{job="synod",cluster_name="synod",instance="r2"}', values: 0x20 }
    alert_rule_test:
      - { alertname: SynodReplicaWarning, eval_time: 14m, exp_alerts: [] }
      - alertname: SynodReplicaWarning
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: synod, cluster_name: synod, instance: r1 }
            exp_annotations:
              summary: The replica r1 reports a warning; run synod status.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodreplicawarning

  # A rolling restart is ignored.
  - interval: 1m
    input_series:
      - { series: 'synod_leader_changes_total{job="synod",cluster_name="synod",instance="r1"}', values: 1x15 2 3 4 4x20 5+1x15 }
    alert_rule_test:
      - { alertname: SynodFrequentLeaderChanges, eval_time: 25m, exp_alerts: [] }
      - alertname: SynodFrequentLeaderChanges
        eval_time: 50m
        exp_alerts:
          - exp_labels: { severity: warning, job: synod, cluster_name: synod }
            exp_annotations:
              summary: The leader of synod changes frequently.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodfrequentleaderchanges

  # A replica that is down is left to SynodReplicaDown.
  - interval: 1m
    input_series:
      - { series: 'synod_replication_lag_entries{job="synod",cluster_name="synod",instance="r1",peer="2"}', values: 20000x20 }
      - { series: 'synod_peer_connected{job="synod",cluster_name="synod",instance="r1",peer="2"}', values: 1x20 }
      - { series: 'synod_replication_lag_entries{job="synod",cluster_name="synod",instance="r1",peer="3"}', values: 20000x20 }
      - { series: 'synod_peer_connected{job="synod",cluster_name="synod",instance="r1",peer="3"}', values: 0x20 }
    alert_rule_test:
      - { alertname: SynodReplicationLag, eval_time: 9m, exp_alerts: [] }
      - alertname: SynodReplicationLag
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: synod, cluster_name: synod, instance: r1, peer: "2" }
            exp_annotations:
              summary: Replica 2 of synod does not keep up with the leader.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodreplicationlag

  # 5% of the syncs are slow on one replica, and 0.5% on another.
  - interval: 1m
    input_series:
      - { series: 'synod_fsync_duration_seconds_bucket{job="synod",cluster_name="synod",instance="r1",le="0.25"}', values: 0+950x20 }
      - { series: 'synod_fsync_duration_seconds_bucket{job="synod",cluster_name="synod",instance="r1",le="0.5"}', values: 0+1000x20 }
      - { series: 'synod_fsync_duration_seconds_bucket{job="synod",cluster_name="synod",instance="r1",le="+Inf"}', values: 0+1000x20 }
      - { series: 'synod_fsync_duration_seconds_bucket{job="synod",cluster_name="synod",instance="r2",le="0.25"}', values: 0+995x20 }
      - { series: 'synod_fsync_duration_seconds_bucket{job="synod",cluster_name="synod",instance="r2",le="0.5"}', values: 0+1000x20 }
      - { series: 'synod_fsync_duration_seconds_bucket{job="synod",cluster_name="synod",instance="r2",le="+Inf"}', values: 0+1000x20 }
    alert_rule_test:
      - { alertname: SynodSlowDisk, eval_time: 10m, exp_alerts: [] }
      - alertname: SynodSlowDisk
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: synod, cluster_name: synod, instance: r1 }
            exp_annotations:
              summary: More than 1% of the syncs of r1 take over 250 ms.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodslowdisk

  # The disk fills up.
  - interval: 1m
    input_series:
      - { series: 'synod_disk_available_bytes{job="synod",cluster_name="synod",instance="r1"}', values: 20x9 5x10 }
      - { series: 'synod_disk_size_bytes{job="synod",cluster_name="synod",instance="r1"}', values: 100x20 }
    alert_rule_test:
      - { alertname: SynodDiskAlmostFull, eval_time: 14m, exp_alerts: [] }
      - alertname: SynodDiskAlmostFull
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: synod, cluster_name: synod, instance: r1 }
            exp_annotations:
              summary: The disk of r1 has 5% of its space left.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synoddiskalmostfull

  # The table fills up.
  - interval: 1m
    input_series:
      - { series: 'synod_outcome_table_used{job="synod",cluster_name="synod",instance="r1"}', values: 70x4 90x5 }
      - { series: 'synod_outcome_table_capacity{job="synod",cluster_name="synod",instance="r1"}', values: 100x10 }
    alert_rule_test:
      - { alertname: SynodOutcomeTableAlmostFull, eval_time: 5m, exp_alerts: [] }
      - alertname: SynodOutcomeTableAlmostFull
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: synod, cluster_name: synod }
            exp_annotations:
              summary: The outcome table of synod is 90% full.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodoutcometablealmostfull

  # The certificate expires in 6 days, and its CA in 8.
  - interval: 1m
    input_series:
      - { series: 'synod_certificate_expiry_timestamp_seconds{job="synod",cluster_name="synod",instance="r1",certificate="replica"}', values: 518400x60 }
      - { series: 'synod_certificate_expiry_timestamp_seconds{job="synod",cluster_name="synod",instance="r1",certificate="ca"}', values: 691200x60 }
    alert_rule_test:
      - { alertname: SynodCertificateExpiring, eval_time: 59m, exp_alerts: [] }
      - alertname: SynodCertificateExpiring
        eval_time: 1h
        exp_alerts:
          - exp_labels: { severity: warning, job: synod, cluster_name: synod, instance: r1, certificate: replica }
            exp_annotations:
              summary: The replica certificate of r1 expires within 7 days.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodcertificateexpiring

  # A single denial is ignored.
  - interval: 1m
    input_series:
      - { series: 'synod_denials_total{job="synod",cluster_name="synod",instance="r1",kind="connection"}', values: 0+10x20 }
      - { series: 'synod_denials_total{job="synod",cluster_name="synod",instance="r1",kind="request"}', values: 0 1x20 }
    alert_rule_test:
      - { alertname: SynodAccessDenied, eval_time: 5m, exp_alerts: [] }
      - alertname: SynodAccessDenied
        eval_time: 17m
        exp_alerts:
          - exp_labels: { severity: warning, job: synod, cluster_name: synod, kind: connection }
            exp_annotations:
              summary: The cluster synod keeps denying a connection.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodaccessdenied

  # It fires at once, and through a leader change.
  - interval: 1m
    input_series:
      - { series: 'synod_database_hazards{job="synod",cluster_name="synod",instance="r1",database="stock"}', values: 0 1 1 stale }
      - { series: 'synod_database_hazards{job="synod",cluster_name="synod",instance="r2",database="stock"}', values: _ _ _ 0 1 0x10 }
    alert_rule_test:
      - { alertname: SynodHeuristicHazard, eval_time: 0m, exp_alerts: [] }
      - alertname: SynodHeuristicHazard
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, job: synod, cluster_name: synod, database: stock }
            exp_annotations:
              summary: The database stock has lost commits, or a branch there did not follow its outcome.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodheuristichazard
      - alertname: SynodHeuristicHazard
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, job: synod, cluster_name: synod, database: stock }
            exp_annotations:
              summary: The database stock has lost commits, or a branch there did not follow its outcome.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodheuristichazard
      - { alertname: SynodHeuristicHazard, eval_time: 10m, exp_alerts: [] }

  # An idle service may stop.
  - interval: 1m
    input_series:
      - { series: 'synod_database_stalled_branches{job="synod",cluster_name="synod",instance="r1",database="stock"}', values: 0x3 3x6 }
      - { series: 'synod_database_stalled_branches{job="synod",cluster_name="synod",instance="r1",database="orders"}', values: 0x10 }
    alert_rule_test:
      - { alertname: SynodServiceDown, eval_time: 4m, exp_alerts: [] }
      - alertname: SynodServiceDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: critical, job: synod, cluster_name: synod, database: stock }
            exp_annotations:
              summary: Commits wait for the database stock, and no instance of its service is connected.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodservicedown

  # Only the leader counts, since a follower may lag.
  - interval: 1m
    input_series:
      - { series: 'synod_oldest_unfinished_age_seconds{job="synod",cluster_name="synod",instance="r1"}', values: 0+60x10 }
      - { series: 'synod_is_leader{job="synod",cluster_name="synod",instance="r1"}', values: 1x10 }
      - { series: 'synod_oldest_unfinished_age_seconds{job="synod",cluster_name="synod",instance="r2"}', values: 900x10 }
      - { series: 'synod_is_leader{job="synod",cluster_name="synod",instance="r2"}', values: 0x10 }
    alert_rule_test:
      - { alertname: SynodCommitNotDelivered, eval_time: 7m, exp_alerts: [] }
      - alertname: SynodCommitNotDelivered
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: warning, job: synod, cluster_name: synod }
            exp_annotations:
              summary: A commit in synod is unfinished 8m 0s after its transaction began.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodcommitnotdelivered

  # The share of aborts rises from 10% to 50%.
  - interval: 1m
    input_series:
      - { series: 'synod_outcomes_total{job="synod",cluster_name="synod",instance="r1",result="committed",cause="none"}', values: 0+90x40 }
      - { series: 'synod_outcomes_total{job="synod",cluster_name="synod",instance="r1",result="aborted",cause="deadline"}', values: 0+10x19 280+90x20 }
    alert_rule_test:
      - { alertname: SynodHighAbortRate, eval_time: 20m, exp_alerts: [] }
      - alertname: SynodHighAbortRate
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: warning, job: synod, cluster_name: synod }
            exp_annotations:
              summary: 50% of the transactions in synod abort.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodhighabortrate

  # A few aborts in an idle cluster are ignored.
  - interval: 1m
    input_series:
      - { series: 'synod_outcomes_total{job="synod",cluster_name="synod",instance="r1",result="aborted",cause="requested"}', values: 0+1x20 }
    alert_rule_test:
      - { alertname: SynodHighAbortRate, eval_time: 20m, exp_alerts: [] }

  # One of two instances is cut off.
  - interval: 1m
    input_series:
      - { series: 'synod_participant_connected{job="orders",instance="a"}', values: 1 0x5 }
      - { series: 'synod_participant_connected{job="orders",instance="b"}', values: 1x5 }
    alert_rule_test:
      - { alertname: SynodServiceDisconnected, eval_time: 2m, exp_alerts: [] }
      - alertname: SynodServiceDisconnected
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, job: orders, instance: a }
            exp_annotations:
              summary: The instance a of orders cannot reach a leader.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodservicedisconnected

  # A disconnected instance is left to SynodServiceDisconnected.
  - interval: 1m
    input_series:
      - { series: 'synod_participant_database_attached{job="orders",instance="a",database="orders"}', values: 0x5 }
      - { series: 'synod_participant_connected{job="orders",instance="a"}', values: 1x5 }
      - { series: 'synod_participant_database_attached{job="orders",instance="b",database="orders"}', values: 0x5 }
      - { series: 'synod_participant_connected{job="orders",instance="b"}', values: 0x5 }
    alert_rule_test:
      - { alertname: SynodDatabaseNotAttached, eval_time: 1m, exp_alerts: [] }
      - alertname: SynodDatabaseNotAttached
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: warning, job: orders, instance: a, database: orders }
            exp_annotations:
              summary: The coordinator does not accept the database orders from a.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synoddatabasenotattached

  # 10% of the branches are slow on one database, and 2% on another.
  - interval: 1m
    input_series:
      - { series: 'synod_participant_branch_duration_seconds_bucket{job="orders",instance="a",database="stock",le="1.0"}', values: 0+90x10 }
      - { series: 'synod_participant_branch_duration_seconds_bucket{job="orders",instance="a",database="stock",le="2.5"}', values: 0+100x10 }
      - { series: 'synod_participant_branch_duration_seconds_bucket{job="orders",instance="a",database="stock",le="+Inf"}', values: 0+100x10 }
      - { series: 'synod_participant_branch_duration_seconds_bucket{job="orders",instance="a",database="orders",le="1.0"}', values: 0+98x10 }
      - { series: 'synod_participant_branch_duration_seconds_bucket{job="orders",instance="a",database="orders",le="2.5"}', values: 0+100x10 }
      - { series: 'synod_participant_branch_duration_seconds_bucket{job="orders",instance="a",database="orders",le="+Inf"}', values: 0+100x10 }
    alert_rule_test:
      - { alertname: SynodSlowBranches, eval_time: 5m, exp_alerts: [] }
      - alertname: SynodSlowBranches
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: warning, job: orders, database: stock }
            exp_annotations:
              summary: More than 5% of the branches on the database stock take over 1 s.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodslowbranches

  # An idle database is not slow.
  - interval: 1m
    input_series:
      - { series: 'synod_participant_branch_duration_seconds_bucket{job="orders",instance="a",database="stock",le="1.0"}', values: 0x10 }
      - { series: 'synod_participant_branch_duration_seconds_bucket{job="orders",instance="a",database="stock",le="2.5"}', values: 5x10 }
      - { series: 'synod_participant_branch_duration_seconds_bucket{job="orders",instance="a",database="stock",le="+Inf"}', values: 5x10 }
    alert_rule_test:
      - { alertname: SynodSlowBranches, eval_time: 10m, exp_alerts: [] }

  # Two instances report the same branch.
  - interval: 1m
    input_series:
      - { series: 'synod_participant_oldest_prepared_branch_age_seconds{job="orders",instance="a",database="orders"}', values: 0+60x5 }
      - { series: 'synod_participant_oldest_prepared_branch_age_seconds{job="orders",instance="b",database="orders"}', values: 0+60x5 }
    alert_rule_test:
      - { alertname: SynodBranchInDoubt, eval_time: 2m, exp_alerts: [] }
      - alertname: SynodBranchInDoubt
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, job: orders, database: orders }
            exp_annotations:
              summary: A prepared branch has held its locks in the database orders for 3m 0s.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodbranchindoubt

  # A backlog that keeps moving is ignored.
  - interval: 1m
    input_series:
      - { series: 'synod_outbox_oldest_pending_message_age_seconds{job="orders",instance="a",database="orders",consumer="billing"}', values: 0+60x10 }
      - { series: 'synod_inbox_oldest_pending_message_age_seconds{job="orders",instance="a",database="orders",consumer="billing"}', values: 0+60x10 }
      - { series: 'synod_outbox_oldest_pending_message_age_seconds{job="orders",instance="a",database="orders",consumer="mailer"}', values: 30x10 }
    alert_rule_test:
      - { alertname: SynodMessagesStalled, eval_time: 6m, exp_alerts: [] }
      - alertname: SynodMessagesStalled
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: warning, job: orders, database: orders, consumer: billing, side: inbox }
            exp_annotations:
              summary: Messages for billing are waiting in the inbox of the database orders.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodmessagesstalled
          - exp_labels: { severity: warning, job: orders, database: orders, consumer: billing, side: outbox }
            exp_annotations:
              summary: Messages for billing are waiting in the outbox of the database orders.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodmessagesstalled

  # Two instances report the same dead letters, until they are requeued.
  - interval: 1m
    input_series:
      - { series: 'synod_outbox_dead_letters{job="orders",instance="a",database="orders",consumer="billing"}', values: 0 1 1 1 0 }
      - { series: 'synod_outbox_dead_letters{job="orders",instance="b",database="orders",consumer="billing"}', values: 0 1 1 1 0 }
      - { series: 'synod_inbox_dead_letters{job="orders",instance="a",database="orders",consumer="billing"}', values: 0 0 1 1 0 }
    alert_rule_test:
      - { alertname: SynodDeadLetters, eval_time: 1m, exp_alerts: [] }
      - alertname: SynodDeadLetters
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: warning, job: orders, database: orders, consumer: billing, side: outbox }
            exp_annotations:
              summary: The outbox of the database orders has dead letters for billing.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synoddeadletters
      - alertname: SynodDeadLetters
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, job: orders, database: orders, consumer: billing, side: inbox }
            exp_annotations:
              summary: The inbox of the database orders has dead letters for billing.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synoddeadletters
          - exp_labels: { severity: warning, job: orders, database: orders, consumer: billing, side: outbox }
            exp_annotations:
              summary: The outbox of the database orders has dead letters for billing.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synoddeadletters
      - { alertname: SynodDeadLetters, eval_time: 4m, exp_alerts: [] }

  # A gap is reported until an operator discards it.
  - interval: 1m
    input_series:
      - { series: 'synod_inbox_source_gaps{job="billing",instance="a",database="billing",consumer="billing"}', values: 1 1 0 }
    alert_rule_test:
      - alertname: SynodInboxSourceGap
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, job: billing, database: billing, consumer: billing }
            exp_annotations:
              summary: A broker deleted messages before the inbox billing had consumed them.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodinboxsourcegap
      - { alertname: SynodInboxSourceGap, eval_time: 2m, exp_alerts: [] }

  # Either kind of risk is enough. A short one, as during a failover, is not.
  - interval: 1m
    input_series:
      - { series: 'synod_participant_risks{job="orders",instance="a",database="orders"}', values: 0x10 }
      - { series: 'synod_outbox_risks{job="orders",instance="a",database="orders"}', values: 1x10 }
      - { series: 'synod_participant_risks{job="stock",instance="a",database="stock"}', values: 1x10 }
      - { series: 'synod_outbox_risks{job="stock",instance="a",database="stock"}', values: 0x10 }
      - { series: 'synod_participant_risks{job="billing",instance="a",database="billing"}', values: 0x3 1x3 0x3 }
    alert_rule_test:
      - { alertname: SynodUnacceptedRisk, eval_time: 4m, exp_alerts: [] }
      - alertname: SynodUnacceptedRisk
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: orders, database: orders }
            exp_annotations:
              summary: The database orders is used with a setting that can lose or repeat work.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodunacceptedrisk
          - exp_labels: { severity: warning, job: stock, database: stock }
            exp_annotations:
              summary: The database stock is used with a setting that can lose or repeat work.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodunacceptedrisk

  # One instance that reads the database is enough.
  - interval: 1m
    input_series:
      - { series: 'synod_outbox_sample_age_seconds{job="orders",instance="a",database="orders"}', values: 0+60x20 }
      - { series: 'synod_outbox_sample_age_seconds{job="orders",instance="b",database="orders"}', values: 3x9 60+60x10 }
    alert_rule_test:
      - { alertname: SynodMessageMetricsStale, eval_time: 15m, exp_alerts: [] }
      - alertname: SynodMessageMetricsStale
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: warning, job: orders, database: orders }
            exp_annotations:
              summary: No instance of orders can read the outbox of the database orders.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodmessagemetricsstale

  # One agent that lacks one database is enough.
  - interval: 1m
    input_series:
      - { series: 'synod_agent_database_up{job="orders",instance="a",database="acme",optional="true"}', values: 1x4 0x5 }
      - { series: 'synod_agent_database_up{job="orders",instance="b",database="acme",optional="true"}', values: 1x10 }
      - { series: 'synod_agent_database_up{job="orders",instance="a",database="globex",optional="true"}', values: 1x10 }
    alert_rule_test:
      - { alertname: SynodAgentDatabaseDown, eval_time: 6m, exp_alerts: [] }
      - alertname: SynodAgentDatabaseDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: warning, job: orders, database: acme }
            exp_annotations:
              summary: An agent of orders cannot use the database acme.
              runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodagentdatabasedown
