// Generated from the reports by `UPDATE_REST_PAGE=1 cargo test --lib rest`. doc/ref/rest.md describes the fields.

/** Body of the response for each path. */
export interface Responses {
  'status': {
    ai_enabled: boolean
    clustering_mode: string
    connections: number
    failover_in_progress: boolean
    failover_refusal: {
      candidate: number | null
      command: string | null
      loss_bytes: number | null
      loss_seconds: number | null
      reason: string
    } | null
    healthy_nodes: number
    incidents: Array<{
      cause: string
      ended_at: number | null
      id: number
      kind: string
      severity: string
      started_at: number
      subject: string
      summary: string
    }>
    lease_wait: string | null
    max_connections: number
    mqtt_enabled: boolean
    nodes: number
    paused: boolean
    planned_change_in_progress: boolean
    primary: number | null
    primary_name: string | null
    processes: number
    rest_api_enabled: boolean
    sleep: string | null
    started_at: number
    status: string
    uptime: number
    version: string
  }
  'clusters': {
    clusters: Array<{
      connections: number | null
      databases: Array<string>
      failure: string | null
      healthy_nodes: number | null
      name: string
      nodes: number | null
      primary: string | null
      state: string
    }>
  }
  'urls': {
    urls: Array<{
      drivers: string
      url: string
    }>
  }
  'nodes': {
    nodes: Array<{
      application_name: string
      connections: number
      diverged: boolean
      fault: string
      host: string
      id: number
      last_status_change: number | null
      name: string
      needs_rebuild: boolean
      parted_by_restore: boolean
      pg_role: string
      pg_status: string
      port: number
      problem?: string | null
      reason: string
      recorded_timeline: number | null
      replaced: boolean
      replication_host: string
      replication_lag: number | null
      replication_lag_bytes: number | null
      replication_lag_seconds: number | null
      replication_port: number
      replication_state: string
      replication_sync_state: string
      rewind_as_primary: boolean
      rewind_timeline: number | null
      role: string
      role_reason: string
      select_count: number
      started_at: number | null
      state: string
      status: string
      timeline: number | null
      weight: number
    }>
  }
  'start-permit': {
    granted: boolean
  }
  'health/stats': {
    checks: {
      backend_connectivity: string
      load_average: string
      memory_usage: string
    }
    faults: Array<string>
    health: string
    incidents: Array<{
      cause: string
      ended_at: number | null
      id: number
      kind: string
      severity: string
      started_at: number
      subject: string
      summary: string
    }>
    nodes: Array<{
      average_duration: number
      average_retry_count: number
      fail_count: number
      hostname: string
      last_failed_health_check: number | null
      last_health_check: number | null
      last_skip_health_check: number | null
      last_status_change: number | null
      last_successful_health_check: number | null
      max_duration: number
      max_retry_count: number
      min_duration: number
      node_id: number
      port: number
      retry_count: number
      role: string
      skip_count: number
      status: string
      success_count: number
      total_count: number
    }>
    recent_incidents: Array<{
      cause: string
      ended_at: number | null
      id: number
      kind: string
      severity: string
      started_at: number
      subject: string
      summary: string
    }>
    severity: string
    stats: {
      active_connections: number
      cache_hit_ratio: number | null
      queries_per_second: number
      total_connections: number
    }
  }
  'processes': {
    active: number
    idle: number
    processes: Array<{
      connections: number
      idle: boolean
      pid: number
      sessions: number
      started_at: number
    }>
    total: number
  }
  'pools': {
    pools: Array<{
      backend_id: number
      backend_pid: number
      client_connected_at: number | null
      client_disconnected_at: number | null
      client_idle: number | null
      connected: boolean
      counter: number
      created_at: number | null
      database: string
      major: number
      minor: number
      pid: number
      pool_id: number
      status: string
      username: string
    }>
  }
  'pools/usage': {
    pools: Array<{
      clients: number
      database: string
      longest_wait_seconds: number
      mode: string
      nodes: Array<{
        allowed: number | null
        idle: number
        node: number
        pinned: number
        used: number
      }>
      queued: number
      user: string
      utilization_percent: number
      waiting: number
    }>
  }
  'pools/stats': {
    active_connections: number
    idle_connections: number
    longest_wait_seconds: number
    max_pool: number
    num_init_children: number
    saturated_workers: number
    sessions_per_child: number
    total_capacity: number
    utilization_percent: number
    waiting_clients: number
  }
  'sessions': {
    member?: string | null
    sessions: Array<{
      application: string
      backend_node: number | null
      backend_node_name: string | null
      backend_pid: number | null
      blocked_by: Array<number>
      client: string
      connected_at: number
      database: string
      duration: number | null
      fingerprint: string | null
      id: string
      is_statement_shortened: boolean
      member?: string | null
      node: number | null
      pid: number
      pin_reason: string | null
      pinned_by: string | null
      servers: Array<{
        node: number
        pid: number
      }>
      state: string
      statement: string | null
      system_user?: string | null
      user: string
      wait: string | null
    }>
    unreachable?: Array<string>
    warning?: string | null
  }
  'locks': {
    locks: Array<{
      application: string
      backend_pid: number
      blocked_by: Array<number>
      blocks: number
      client: string | null
      database: string
      depth: number
      duration: number | null
      lock: string | null
      node: number
      node_name: string | null
      session: string | null
      state: string | null
      statement: string | null
      user: string
    }>
  }
  'statements': {
    own_errors: number
    statements: Array<{
      batched: number
      cache_hits: number
      calls: number
      database: string
      errors: number
      fingerprint: string | null
      is_read: boolean
      mean_ms: number | null
      nodes: Array<{
        calls: number
        node: number
      }>
      not_prepared: {
        calls: number
        detail: string
        name: string
        text: string
      } | null
      obstacle: {
        calls: number
        detail: string
        name: string
        text: string
      } | null
      p50_ms: number | null
      p95_ms: number | null
      p99_ms: number | null
      pin: {
        calls: number
        detail: string
        name: string
        text: string
      } | null
      pins: number
      prepared: number
      primary_calls: number
      route: {
        calls: number
        detail: string
        name: string
        text: string
      } | null
      rows: number
      text: string
      total_ms: number
      user: string
      wait_ms: number
    }>
  }
  'traffic': {
    latency: {
      buckets_ms: Array<number>
      counts: Array<number>
      nodes: Array<{
        counts: Array<number>
        node: number
      }>
    }
    traffic: Array<{
      database: string
      duration_seconds: number
      errors: number
      node: number
      node_name: string | null
      statements: number
      user: string
    }>
  }
  'errors': {
    displaced: number
    errors: Array<{
      condition: string | null
      count: number
      database: string | null
      fingerprint: string | null
      first_at: number
      last_at: number
      sqlstate: string
      text: string | null
      user: string | null
    }>
  }
  'statements/history': {
    at: Array<number>
    calls: Array<number>
    duration_ms: Array<number | null>
    interval: number
    load: Array<number>
  }
  'statements/slower': {
    statements: Array<{
      database: string
      ddl_tables: Array<string>
      factor: number
      fingerprint: string
      since: number
      slow_ms: number
      text: string | null
      until: number | null
      user: string
      usual_ms: number
    }>
  }
  'gain': {
    candidates: Array<{
      calls: number
      database: string
      explanation: string
      fingerprint: string
      obstacle: string
      remedy: string
      share: number
      text: string
      user: string
    }>
    client_logins: number
    client_statements: number
    describe_from_memory_ms: number
    failed_attempts_ms: number
    own_work: Array<{
      logins: number
      purpose: string
      queries: number
    }>
    peak_clients: number
    peak_connections: number
    saved_logins: number
    saved_plans: number | null
    saved_round_trips: number
    server_logins: number
    standbys: {
      obstacle: {
        explanation: string
        fingerprint: string | null
        name: string
        remedy: string
        share: number
      } | null
      reads: number
      share: number
      summary: string
    } | null
    summary: string
    warning: string | null
  }
  'statements/blocked': {
    statements: Array<{
      blocked_at: number
      fingerprint: string
      reason: string
    }>
  }
  'statements/rules': {
    rules: Array<{
      actions: string
      allow_ties: boolean
      application: string | null
      balance_writable_transactions: boolean
      conditions: string
      count_only: boolean
      created_at: number
      database: string | null
      expires_at: number | null
      fingerprint: string | null
      is_disabled: boolean
      matched: number
      max_concurrent: number | null
      max_lag_seconds: number | null
      name: string
      no_effect: string
      no_prepare: boolean
      no_primary: boolean
      nodes: Array<number> | null
      queued: number
      reason: string
      reject: boolean
      route: string | null
      running: number
      tag: string | null
      timeout_ms: number | null
      user: string | null
      waiting: number
    }>
  }
  'replication': {
    standbys: Array<{
      cause: string | null
      explanation: string
      node: number
      unreceived_bytes: number | null
      unreplayed_bytes: number | null
      upstream: number | null
    }>
  }
  'history': {
    at: Array<number>
    busiest: Array<Array<{
      calls: number
      load: number
      statement: string
    }>>
    busiest_now: Array<{
      calls: number
      load: number
      statement: string
    }>
    clients: Array<number>
    interval: number
    last: number
    nodes: Array<{
      errors: Array<number | null>
      lag_bytes: Array<number | null>
      lag_seconds: Array<number | null>
      latency_ms: Array<number | null>
      node: number
      reads: Array<number | null>
      state: Array<string | null>
      statements: Array<number | null>
    }>
    own_errors: Array<number>
    primary: Array<number | null>
    waiting: Array<number>
  }
  'config': {
    parameters: Array<{
      default: string
      description: string
      name: string
      value: string
    }>
  }
  'pending-changes': {
    error: string | null
    files: {
      config: string
      config_id: string | null
      hba: string
      key: string
      pcp: string
      work_dir: string
    } | null
    parameters: Array<{
      name: string
      needs_restart: boolean
      new_value: string
      value: string
    }>
  }
  'doctor': {
    count: number | null
    problems: Array<{
      nodes: Array<number>
      problem: string
      solution: string
    }>
    rehearsal: Array<{
      effects: Array<string>
      is_ready: boolean | null
      node: number
      problems: Array<{
        nodes: Array<number>
        problem: string
        solution: string
      }>
      unknown: Array<string>
    }>
  }
  'version': {
    pool_version: string
    version: string
  }
  'ai-stats': {
    ai_routed_queries: number
    algorithm: string
    backends: Array<{
      avg_response_time: number
      chosen_queries: number
      current_load: number
      error_rate: number
      exploration_queries: number
      failed_queries: number
      health_score: number
      id: number
      in_flight: number
      predicted_load: number
      read_share: number | null
      room: number
      share_explanation: string
      share_reason: string
      slowness: number
      successful_queries: number
      total_queries: number
      warm: number
    }>
    enabled: boolean
    exploration_queries: number
    exploration_rate: number
    learning_rate: number
    placement: {
      active: boolean
      groups: Array<{
        bytes: number | null
        database: string
        home: string
        share: number
        tables: string
      }>
      nodes: Array<{
        hit_rate: number | null
        misses_per_100_reads: number | null
        node: number
        shared_buffers: number | null
      }>
      reason: string
    }
    recent_reads: number
    statements: Array<{
      costs: string
      fingerprint: string
      nodes: Array<{
        is_slow: boolean
        learned_ms: number | null
        node_id: number
        share: number | null
      }>
      text: string
    }>
    total_queries: number
  }
  'members': {
    members: Array<{
      connections: number | null
      host: string
      name: string
      number: number
      own: boolean
      paused: boolean | null
      reachable: boolean
      sessions: number | null
      status: string
    }>
  }
  'watchdog/info': {
    escalated: boolean
    health: string
    leader: number | null
    nodes: Array<{
      host: string
      id: number
      membership: string
      pgpool_port: number
      port: number
      priority: number
      since: number | null
      status: string
    }>
    own: number | null
    quorum: boolean | null
    status: string
  }
  'watchdog/status': {
    active_nodes: number
    quorum_status: string
    status: string
    uptime: number
  }
  'mqtt': {
    broker: string
    client_id: string
    connected: boolean
    connected_at: number | null
    connections: number
    dropped: number
    enabled: boolean
    error: string
    missed: number
    published: number
    qos: number
    queue_size: number
    queued: number
    refused: number
    topic_prefix: string
    topics: Array<{
      about: string
      retained: boolean
      topic: string
    }>
    version: string
  }
  'cache/stats': {
    enabled: boolean
    entries: number
    hit_ratio: number
    hits: number
    max_entries: number
    misses: number
    stored: number
    total_bytes: number
    used_bytes: number
  }
  'events': {
    events: Array<{
      at: number
      failover?: number | null
      id: number
      incident?: {
        cause: string
        ended_at: number | null
        id: number
        kind: string
        severity: string
        started_at: number
        subject: string
        summary: string
      } | null
      kind: string
      new: string
      node: number | null
      old: string
      reason: string
    }>
    missed: number
  }
  'openapi.json': object
  'auth/identity': {
    may_change: boolean
    role: string
    user: string
  }
  'auth/login': {
    expires_in: number
    role: string
    token: string
    token_type: string
  }
  'auth/link': {
    expires_in: number
    role: string
    token: string
    token_type: string
  }
  'auth/logout': {
    message: string
    status: string
    unchanged?: boolean
    warning?: string | null
  }
  'route': {
    assumed: Array<string>
    candidates: Array<number>
    node: number | null
    node_name: string | null
    passed_over: Array<string>
    placed_on: number | null
    reason: string
    rule: string
    scores: Array<{
      expected_ms: number
      health: number
      in_flight: number
      node_id: number
      score: number
      share: number
    }>
    statement_rules: Array<string>
    target: string
  }
  'control/pause': {
    message: string
    status: string
    unchanged?: boolean
    warning?: string | null
  }
  'control/resume': {
    message: string
    status: string
    unchanged?: boolean
    warning?: string | null
  }
  'control/reload': {
    changed: Array<string>
    message: string
    needs_restart: Array<string>
    status: string
    warnings: Array<string>
  }
  'control/logrotate': {
    message: string
    status: string
    unchanged?: boolean
    warning?: string | null
  }
  'control/stop': {
    message: string
    status: string
    unchanged?: boolean
    warning?: string | null
  }
}

/** What to change about a routing rule. */
export const REMEDIES: Record<string, string> = {
  writable_transaction: "Begin the transactions that only read as READ ONLY (psycopg: read_only = True, Spring: readOnly = true). If you cannot change the application, set balance_writable_transactions = on, at the price that doc/read-routing.md describes.",
  writable_snapshot: "Add READ ONLY to BEGIN if the transaction does not write.",
  transaction_time: "Add READ ONLY to BEGIN if the transaction does not write.",
  may_read_time: "Add READ ONLY to BEGIN if the transaction does not write.",
  transaction_wrote: "Read before the first write of the transaction, or in another transaction.",
  session_wrote: "Set disable_load_balance_on_write = transaction and read_after_write = global.",
  serializable: "Use REPEATABLE READ if that is enough: standbys do not support SERIALIZABLE.",
  transaction_on_primary: "Send BEGIN as a separate statement.",
  session_pinned: "Release temporary tables and advisory locks sooner. bctl sessions shows them.",
  not_replayed: "Reduce the replication lag. Sessions that may miss the latest writes can run PGPOOL SET read_after_write TO off.",
  notified: "Give the queue that uses NOTIFY its own database, because each notification counts as a write to all tables of its database.",
  copy_to: "Run it in a READ ONLY transaction if the client can repeat it after an error.",
  volatile_function: "If the function only reads, declare it STABLE.",
  write_function: "Remove the function from write_function_list if it only reads.",
  not_read_only_function: "Empty read_only_function_list: then the catalog decides.",
  refused: "A function in the statement writes, although it is declared STABLE. Declare it VOLATILE.",
  recovery_conflict: "Set hot_standby_feedback = on. The primary then keeps dead rows for long reads.",
  standby_differs: "Give all servers the same time and the same custom settings. bctl doctor names the differences.",
  temp_table: "Use a CTE or a subquery instead of the temporary table.",
  unlogged_table: "Standbys have no unlogged tables. ALTER TABLE … SET LOGGED changes that.",
  foreign_data: "If a standby may answer it, add a statement rule that chooses its nodes.",
  first_letter: "Write the comment at the end, or set allow_sql_comments = on.",
  multi_statement: "Send each statement separately.",
  not_parsed: "Check the syntax. Unknown syntax runs on the primary.",
  row_locks: "Remove FOR UPDATE or FOR SHARE if the lock is not needed.",
  load_balance_off: "Set load_balance_mode = on. It needs a restart.",
  primary_pattern: "Change primary_routing_query_pattern_list.",
  unknown_function: "Check the name of the function, and the database.",
  redirect_list: "Change the redirect preference list that names this user, database or application.",
  operator_route: "Change or remove the rule.",
  no_rule_node: "Repair the nodes of its rule, or let the rule accept a longer lag.",
  delay_over: "Find out why the standby lags, or allow a longer delay.",
}
