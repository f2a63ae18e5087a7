# For `promtool test rules`: faults that a short test cannot cause. Only the instance `faulty` may raise an alert.
rule_files: [../../packaging/alert-rules.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'pgbalancer_process_panics_total{instance="faulty"}', values: '0x9 1x9'}
      - {series: 'pgbalancer_process_panics_total{instance="sound"}', values: '1x20'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="PgbalancerInternalError",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pgbalancer_open_incidents{instance="faulty",kind="process_silent"}', values: '1x20'}
      - {series: 'pgbalancer_open_incidents{instance="sound",kind="process_silent"}', values: '0x20'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="PgbalancerProcessSilent",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pgbalancer_events_total{instance="faulty",kind="process_silent"}', values: '0x17 1x2'}
      - {series: 'pgbalancer_events_total{instance="sound",kind="process_silent"}', values: '1x20'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="PgbalancerProcessSilent",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pgbalancer_supervisor_silent_seconds{instance="faulty"}', values: '0+60x20'}
      - {series: 'pgbalancer_supervisor_silent_seconds{instance="sound"}', values: '0x20'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="PgbalancerSupervisorSilent",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pgbalancer_saturated_workers{instance="faulty"}', values: '1x20'}
      - {series: 'pgbalancer_saturated_workers{instance="sound"}', values: '0x17 1x2'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="PgbalancerSaturated",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pgbalancer_process_cpu_seconds_total{instance="faulty",process="gateway"}', values: '0+55x20'}
      - {series: 'pgbalancer_process_cpu_seconds_total{instance="sound",process="gateway"}', values: '0+55x20'}
      - {series: 'pgbalancer_processes{instance="faulty",process="gateway"}', values: '1x20'}
      - {series: 'pgbalancer_processes{instance="sound",process="gateway"}', values: '2x20'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="PgbalancerSaturated",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pgbalancer_process_descriptors_ratio{instance="faulty"}', values: '0.9x20'}
      - {series: 'pgbalancer_process_descriptors_ratio{instance="sound"}', values: '0.5x20'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="PgbalancerManyDescriptors",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pgbalancer_failover_ready{instance="faulty"}', values: '0x20'}
      - {series: 'pgbalancer_failover_ready{instance="sound"}', values: '1x20'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="PgbalancerFailoverWouldFail",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pgbalancer_open_incidents{instance="faulty",kind="state_unsaved"}', values: '1x20'}
      - {series: 'pgbalancer_open_incidents{instance="sound",kind="state_unsaved"}', values: '0x20'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="PgbalancerStateUnsaved",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pgbalancer_open_incidents{instance="faulty",kind="not_listening"}', values: '1x20'}
      - {series: 'pgbalancer_open_incidents{instance="sound",kind="not_listening"}', values: '0x20'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="PgbalancerNotListening",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pgbalancer_problems{instance="faulty",kind="lag",severity="warning"}', values: '1x20'}
      - {series: 'pgbalancer_problems{instance="sound",kind="lag",severity="warning"}', values: '0x17 1x2'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="PgbalancerIncident",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="faulty"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'pgbalancer_problems{instance="faulty",kind="second_primary",severity="critical"}', values: '1x20'}
      - {series: 'pgbalancer_problems{instance="sound",kind="second_primary",severity="critical"}', values: '0x20'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="PgbalancerCriticalIncident",alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="faulty"}', value: 1}]
