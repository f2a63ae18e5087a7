# Alert rules for Prometheus. Adapt the limits to your cluster; doc/monitoring.md tells what to do after an alert.
groups:
  - name: pgbalancer
    rules:
      - alert: PgbalancerDown
        expr: up{job="pgbalancer"} == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: 'pgbalancer on {{ $labels.instance }} does not answer'}
      - alert: PgbalancerClusterDown
        expr: pgbalancer_cluster_up == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: 'Cluster {{ $labels.pgbalancer_cluster }} of {{ $labels.instance }} does not run, or refuses its metrics'}
      - alert: PgbalancerNotReady
        expr: pgbalancer_ready == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}pgbalancer on {{ $labels.instance }} cannot serve new clients'}
      - alert: PgbalancerPaused
        expr: pgbalancer_paused == 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}New transactions on {{ $labels.instance }} wait for RESUME'}
      - alert: PgbalancerClientsWaiting
        expr: sum by (instance, pgbalancer_cluster, reason) (pgbalancer_clients_waiting{reason!="pause"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}{{ $value }} clients of {{ $labels.instance }} wait for a {{ $labels.reason }}'}
      - alert: PgbalancerManyClients
        expr: pgbalancer_clients / pgbalancer_clients_max > 0.8
        for: 5m
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}{{ $value | humanizePercentage }} of the client slots of {{ $labels.instance }} are in use'}
      - alert: PgbalancerNodeDown
        expr: min by (instance, pgbalancer_cluster, node_id, hostname) (pgbalancer_backend_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}Node {{ $labels.node_id }} ({{ $labels.hostname }}) is down or detached'}
      - alert: PgbalancerNodeFaulty
        expr: pgbalancer_backend_faulty == 1
        for: 30s
        labels: {severity: critical}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}The server of node {{ $labels.node_id }} ({{ $labels.hostname }}) has a fault'}
      - alert: PgbalancerHealthCheckFailed
        expr: increase(pgbalancer_health_check_failures_total[10m]) > 0
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}Health checks of node {{ $labels.node_id }} ({{ $labels.hostname }}) have failed'}
      - alert: PgbalancerFailover
        expr: sum by (instance, pgbalancer_cluster) (increase(pgbalancer_failover_total[10m])) > 0
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}{{ $labels.instance }} has replaced the primary'}
      - alert: PgbalancerScriptFailed
        expr: increase(pgbalancer_failed_scripts_total[15m]) > 0
        labels: {severity: critical}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}{{ $labels.script }} has failed on {{ $labels.instance }}'}
      - alert: PgbalancerReplicationDelay
        expr: pgbalancer_backend_replication_lag_bytes > 100e6
        for: 5m
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}Node {{ $labels.node_id }} ({{ $labels.hostname }}) is {{ $value | humanize1024 }}B behind'}
      - alert: PgbalancerReplicationDelayUnknown
        expr: pgbalancer_backend_replication_lag_unknown == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}The replication delay of node {{ $labels.node_id }} ({{ $labels.hostname }}) is not known'}
      - alert: PgbalancerNoQuorum
        expr: pgbalancer_watchdog_quorum == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}The watchdog of {{ $labels.instance }} has no quorum'}
      - alert: PgbalancerFailedLogins
        expr: sum by (instance, pgbalancer_cluster, interface) (increase(pgbalancer_failed_logins_total[5m])) > 30
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}{{ $value | humanize }} failed logins on {{ $labels.instance }} in 5 minutes ({{ $labels.interface }})'}
      - alert: PgbalancerCertificateExpires
        expr: pgbalancer_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}'}
      # These two rules cover every kind of incident that has no rule of its own.
      - alert: PgbalancerCriticalIncident
        expr: pgbalancer_problems{severity="critical",kind!="process_silent"} > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}{{ $labels.instance }} has an open incident {{ $labels.kind }}: see bctl health'}
      - alert: PgbalancerIncident
        expr: pgbalancer_problems{severity="warning",kind!~"state_unsaved|not_listening"} > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}{{ $labels.instance }} has an open incident {{ $labels.kind }}: see bctl health'}
      - alert: PgbalancerStateUnsaved
        expr: pgbalancer_open_incidents{kind="state_unsaved"} > 0
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}{{ $labels.instance }} cannot save its state, so a restart would lose changes'}
      - alert: PgbalancerNotListening
        expr: pgbalancer_open_incidents{kind="not_listening"} > 0
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}{{ $labels.instance }} does not listen on one of its addresses'}
      - alert: PgbalancerReloadFailed
        expr: pgbalancer_config_last_reload_successful == 0
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}{{ $labels.instance }} has rejected its configuration files'}
      - alert: PgbalancerRestartPending
        expr: pgbalancer_config_restart_pending > 0
        for: 1d
        labels: {severity: info}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}{{ $value }} changed parameters of {{ $labels.instance }} need a restart'}
      - alert: PgbalancerUpgradeUnfinished
        expr: pgbalancer_clients_of_old_program != 0
        for: 1h
        labels: {severity: info}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}The old program on {{ $labels.instance }} still serves {{ $value }} clients'}
      - alert: PgbalancerAbortedTransactions
        expr: |
          sum by (instance, pgbalancer_cluster) (rate(pgbalancer_transactions_total{status="aborted"}[5m]))
            / sum by (instance, pgbalancer_cluster) (rate(pgbalancer_transactions_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}{{ $value | humanizePercentage }} of the transactions on {{ $labels.instance }} are aborted'}
      - alert: PgbalancerSlowStatements
        expr: |
          histogram_quantile(0.95, sum by (instance, pgbalancer_cluster, node_id, le)
            (rate(pgbalancer_query_duration_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}5% of the statements on node {{ $labels.node_id }} take longer than {{ $value | humanizeDuration }}'}
      - alert: PgbalancerOwnErrors
        expr: increase(pgbalancer_own_errors_total[5m]) > 30
        for: 5m
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}pgbalancer on {{ $labels.instance }} has itself returned {{ $value | humanize }} errors in 5 minutes'}
      - alert: PgbalancerRuleQueue
        expr: pgbalancer_rule_waiting > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}{{ $value }} clients of {{ $labels.instance }} wait because of the rule {{ $labels.rule }}'}
      - alert: PgbalancerProcessCrashed
        expr: increase(pgbalancer_process_crashes_total[15m]) > 0
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}A process of {{ $labels.instance }} has crashed ({{ $labels.process }})'}
      - alert: PgbalancerInternalError
        expr: increase(pgbalancer_process_panics_total[15m]) > 0
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}A process of {{ $labels.instance }} has logged a PANIC ({{ $labels.process }})'}
      - alert: PgbalancerRestarted
        expr: time() - (pgbalancer_supervisor_recovery_time_seconds > 0) < 900
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}pgbalancer on {{ $labels.instance }} has been restarted after a crash'}
      - alert: PgbalancerProcessSilent
        expr: |
          pgbalancer_open_incidents{kind="process_silent"} > 0
            or increase(pgbalancer_events_total{kind="process_silent"}[5m]) > 0
        labels: {severity: critical}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}A process of {{ $labels.instance }} has stopped answering'}
      - alert: PgbalancerSupervisorSilent
        expr: pgbalancer_supervisor_silent_seconds > 0
        labels: {severity: critical}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}The supervisor of {{ $labels.instance }} does not answer, so no failover would run'}
      - alert: PgbalancerSaturated
        expr: |
          pgbalancer_saturated_workers > 0
            or rate(pgbalancer_process_cpu_seconds_total{process="gateway"}[5m]) / pgbalancer_processes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}A {{ or $labels.process "worker" }} of {{ $labels.instance }} uses nearly a whole processor'}
      - alert: PgbalancerManyDescriptors
        expr: pgbalancer_process_descriptors_ratio > 0.8
        for: 5m
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}A process of {{ $labels.instance }} is near its limit of open files ({{ $labels.process }})'}
      - alert: PgbalancerFailoverWouldFail
        expr: pgbalancer_failover_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}The rehearsed failure of node {{ $labels.node_id }} ({{ $labels.hostname }}) shows a problem'}
      - alert: PgbalancerRejoinWouldFail
        expr: pgbalancer_rejoin_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: '{{ with $labels.pgbalancer_cluster }}[{{ . }}] {{ end }}The server of node {{ $labels.node_id }} ({{ $labels.hostname }}) may not rejoin after a failover'}
