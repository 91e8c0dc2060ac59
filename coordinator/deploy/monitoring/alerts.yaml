# Prometheus alert rules for Synod. Scrape each service as its own job; the names of the jobs do not matter. Clusters
# with different names may share one. After a change, run `promtool test rules alerts.test.yaml`.
groups:
  - name: synod-cluster
    rules:
      # The lookback keeps the alert firing after every replica has disappeared, whatever the job is named.
      - alert: SynodNoLeader
        expr: |
          count by (job, cluster_name) (last_over_time(synod_replica_info[1d]))
          unless on (job, cluster_name) synod_is_leader == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster {{ $labels.cluster_name }} has no leader, or none that Prometheus can reach.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodnoleader

      - alert: SynodReplicaDown
        expr: max by (job, cluster_name, peer) (synod_peer_connected) == 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: No replica of {{ $labels.cluster_name }} is connected to replica {{ $labels.peer }}.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodreplicadown

      - alert: SynodReplicaNotReady
        expr: synod_ready == 0 and on (job, cluster_name) synod_is_leader == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The replica {{ $labels.instance }} runs, but is not ready.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodreplicanotready

      - alert: SynodReplicaWarning
        expr: synod_warnings > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The replica {{ $labels.instance }} reports a warning; run synod status.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodreplicawarning

      - alert: SynodFrequentLeaderChanges
        expr: max by (job, cluster_name) (increase(synod_leader_changes_total[15m])) > 6
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The leader of {{ $labels.cluster_name }} changes frequently.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodfrequentleaderchanges

      - alert: SynodReplicationLag
        expr: |
          synod_replication_lag_entries > 10000
          and on (job, instance, peer) synod_peer_connected == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Replica {{ $labels.peer }} of {{ $labels.cluster_name }} does not keep up with the leader.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodreplicationlag

      - alert: SynodSlowDisk
        expr: histogram_quantile(0.99, rate(synod_fsync_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: More than 1% of the syncs of {{ $labels.instance }} take over 250 ms.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodslowdisk

      - alert: SynodDiskAlmostFull
        expr: synod_disk_available_bytes / synod_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} of its space left.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synoddiskalmostfull

      - alert: SynodOutcomeTableAlmostFull
        expr: max by (job, cluster_name) (synod_outcome_table_used / synod_outcome_table_capacity) > 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The outcome table of {{ $labels.cluster_name }} is {{ $value | humanizePercentage }} full.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodoutcometablealmostfull

      - alert: SynodCertificateExpiring
        expr: synod_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 7 days.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodcertificateexpiring

      - alert: SynodAccessDenied
        expr: sum by (job, cluster_name, kind) (rate(synod_denials_total[5m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The cluster {{ $labels.cluster_name }} keeps denying a {{ $labels.kind }}.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodaccessdenied

  - name: synod-transactions
    rules:
      # A new leader needs a moment to learn of a hazard.
      - alert: SynodHeuristicHazard
        expr: max by (job, cluster_name, database) (max_over_time(synod_database_hazards[5m])) > 0
        labels: { severity: critical }
        annotations:
          summary: The database {{ $labels.database }} has lost commits, or a branch there did not follow its outcome.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodheuristichazard

      - alert: SynodServiceDown
        expr: max by (job, cluster_name, database) (synod_database_stalled_branches) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Commits wait for the database {{ $labels.database }}, and no instance of its service is connected.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodservicedown

      # The age counts from the begin, and a transaction may work for 5 minutes.
      - alert: SynodCommitNotDelivered
        expr: |
          max by (job, cluster_name) (synod_oldest_unfinished_age_seconds and on (job, instance) synod_is_leader == 1)
          > 360
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A commit in {{ $labels.cluster_name }} is unfinished {{ $value | humanizeDuration }} after its transaction began.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodcommitnotdelivered

      - alert: SynodHighAbortRate
        expr: |
          sum by (job, cluster_name) (rate(synod_outcomes_total{result="aborted"}[5m]))
          / sum by (job, cluster_name) (rate(synod_outcomes_total[5m])) > 0.25
          and sum by (job, cluster_name) (increase(synod_outcomes_total{result="aborted"}[5m])) > 10
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the transactions in {{ $labels.cluster_name }} abort."
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodhighabortrate

  - name: synod-services
    rules:
      - alert: SynodServiceDisconnected
        expr: synod_participant_connected == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The instance {{ $labels.instance }} of {{ $labels.job }} cannot reach a leader.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodservicedisconnected

      - alert: SynodDatabaseNotAttached
        expr: |
          synod_participant_database_attached == 0
          and on (job, instance) synod_participant_connected == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The coordinator does not accept the database {{ $labels.database }} from {{ $labels.instance }}.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synoddatabasenotattached

      - alert: SynodSlowBranches
        expr: |
          histogram_quantile(0.95,
            sum by (job, database, le) (rate(synod_participant_branch_duration_seconds_bucket[5m]))
          ) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: More than 5% of the branches on the database {{ $labels.database }} take over 1 s.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodslowbranches

      - alert: SynodBranchInDoubt
        expr: max by (job, database) (synod_participant_oldest_prepared_branch_age_seconds) > 60
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A prepared branch has held its locks in the database {{ $labels.database }} for {{ $value | humanizeDuration }}.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodbranchindoubt

      - alert: SynodUnacceptedRisk
        expr: max by (job, database) (synod_participant_risks > 0 or synod_outbox_risks > 0)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The database {{ $labels.database }} is used with a setting that can lose or repeat work.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodunacceptedrisk

  - name: synod-messages
    rules:
      # Every instance of a service reports the same queues, so these rules take the maximum.
      - alert: SynodMessagesStalled
        expr: |
          max by (job, database, consumer, side) (
            label_replace(synod_outbox_oldest_pending_message_age_seconds, "side", "outbox", "", "")
            or label_replace(synod_inbox_oldest_pending_message_age_seconds, "side", "inbox", "", "")
          ) > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Messages for {{ $labels.consumer }} are waiting in the {{ $labels.side }} of the database {{ $labels.database }}.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodmessagesstalled

      - alert: SynodDeadLetters
        expr: |
          max by (job, database, consumer, side) (
            label_replace(synod_outbox_dead_letters, "side", "outbox", "", "")
            or label_replace(synod_inbox_dead_letters, "side", "inbox", "", "")
          ) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The {{ $labels.side }} of the database {{ $labels.database }} has dead letters for {{ $labels.consumer }}.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synoddeadletters

      - alert: SynodInboxSourceGap
        expr: max by (job, database, consumer) (synod_inbox_source_gaps) > 0
        labels: { severity: critical }
        annotations:
          summary: A broker deleted messages before the inbox {{ $labels.consumer }} had consumed them.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodinboxsourcegap

      - alert: SynodMessageMetricsStale
        expr: min by (job, database) (synod_outbox_sample_age_seconds) > 300
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: No instance of {{ $labels.job }} can read the outbox of the database {{ $labels.database }}.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodmessagemetricsstale

      - alert: SynodAgentDatabaseDown
        expr: min by (job, database) (synod_agent_database_up) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: An agent of {{ $labels.job }} cannot use the database {{ $labels.database }}.
          runbook_url: https://synod.example/blob/main/coordinator/docs/operate/alerts.md#synodagentdatabasedown
