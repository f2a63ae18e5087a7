//! Enum parameters: a Rust enum each, with the accepted spellings of its values. The first spelling is the
//! one that is shown.

use super::field::Field;
use super::value::{Value, Word};

macro_rules! words {
    ($( $(#[$doc:meta])* $name:ident { $( $variant:ident = $word:literal $( | $other:literal )* ),+ $(,)? } )*) => { $(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum $name { $( #[doc = concat!("`", $word, "`")] $variant ),+ }

        impl $name {
            /// Values of this parameter with their spellings.
            pub const WORDS: &'static [Word] = &[ $( Word { word: $word, others: &[$($other),*] } ),+ ];

            /// Returns the spelling that is shown.
            pub fn word(self) -> &'static str {
                match self { $( $name::$variant => $word ),+ }
            }
        }

        impl Field for $name {
            fn to_value(&self) -> Value {
                Value::Word(self.word())
            }

            fn from_value(value: Value) -> Option<Self> {
                match value {
                    $( Value::Word($word) => Some($name::$variant), )+
                    _ => None,
                }
            }
        }
    )* };
}

impl ClusteringMode {
    /// True if the servers are independent and pgbalancer replicates the writes.
    pub fn replicates(self) -> bool {
        matches!(self, ClusteringMode::NativeReplication | ClusteringMode::SnapshotIsolation)
    }
}

words! {
    /// `backend_clustering_mode`: how the backends are replicated.
    ClusteringMode {
        StreamingReplication = "streaming_replication",
        NativeReplication = "native_replication",
        LogicalReplication = "logical_replication",
        Slony = "slony",
        Raw = "raw",
        SnapshotIsolation = "snapshot_isolation",
    }
    /// `backend_discovery`: source of the node list.
    BackendDiscovery {
        Off = "off",
        Patroni = "patroni",
        Etcd = "etcd",
        Dns = "dns",
        Aurora = "aurora",
    }
    /// `backend_sslmode`.
    BackendSslmode {
        Auto = "auto",
        Disable = "disable",
        Allow = "allow",
        Prefer = "prefer",
        Require = "require",
        VerifyCa = "verify-ca",
        VerifyFull = "verify-full",
    }
    /// `ssl_min_protocol_version`.
    SslMinProtocolVersion { V1 = "TLSv1", V1_1 = "TLSv1.1", V1_2 = "TLSv1.2", V1_3 = "TLSv1.3" }
    /// `ssl_max_protocol_version`; `newest` is the newest version that OpenSSL supports.
    SslMaxProtocolVersion { Newest = "newest" | "", V1 = "TLSv1", V1_1 = "TLSv1.1", V1_2 = "TLSv1.2", V1_3 = "TLSv1.3" }
    /// `pool_mode`: when a session releases a server connection. `session`: at its end; `transaction`: after each
    /// transaction; `statement`: the same, and transaction blocks are refused.
    PoolMode { Session = "session", Transaction = "transaction", Statement = "statement" }
    /// `failover_session_policy`: sessions continue without the failed backend, or end as with pgpool-II.
    FailoverSessionPolicy { Keep = "keep", Disconnect = "disconnect" }
    /// `notification_loss_policy`: how a client learns that it may have missed notifications: a warning and an empty
    /// notification on each channel, only the warning, or the end of the session.
    NotificationLossPolicy { Notify = "notify", Warn = "warn", Disconnect = "disconnect" }
    /// `mqtt_version`.
    MqttVersion { V3_1_1 = "3.1.1" | "3" | "4" | "311", V5 = "5" | "5.0" }
    /// `pcp_node_info_format`: the fields as in this version of pgpool-II.
    PcpNodeInfoFormat { V4_4 = "4.4", V4_3 = "4.3" }
    /// `log_format`.
    LogFormat { Text = "text", Json = "json" }
    /// `process_management_mode`.
    ProcessManagementMode { Static = "static", Dynamic = "dynamic" }
    /// `process_management_strategy`.
    ProcessManagementStrategy { Aggressive = "aggressive", Gentle = "gentle", Lazy = "lazy" }
    /// `disable_load_balance_on_write`: how long reads go to the primary after a write.
    DisableLoadBalanceOnWrite {
        Off = "off",
        Transaction = "transaction",
        TransTransaction = "trans_transaction",
        Always = "always",
        DmlAdaptive = "dml_adaptive",
        DmlAdaptiveGlobal = "dml_adaptive_global",
    }
    /// `profile`: the defaults of all other parameters.
    Profile { Pgpool = "pgpool", Recommended = "recommended" }
    /// `read_after_write`: whether a read must see the commits of its session, of all sessions, of all members, or all on the primary.
    ReadAfterWrite { Off = "off", Session = "session", Global = "global", Members = "members", Strict = "strict" }
    /// `load_balance_algorithm`. Also accepts the values of the older `load_balance_mode_algo`, and booleans.
    LoadBalanceAlgorithm {
        WeightedRandom = "weighted_random" | "heuristic" | "off" | "false" | "no" | "0",
        LeastConnections = "least_connections",
        PeakEwma = "peak_ewma",
        Adaptive = "adaptive" | "ai" | "on" | "true" | "yes" | "1",
    }
    /// `ai_cache_placement`: whether reads of the same data prefer the same node: never, while that saves waits for the disk, or always.
    CachePlacement { Off = "off" | "false" | "no" | "0", On = "on" | "true" | "yes" | "1", Always = "always" }
    /// `relcache_query_target`.
    RelcacheQueryTarget { Primary = "primary" | "master", LoadBalanceNode = "load_balance_node" }
    /// `check_temp_table`. Also accepts booleans, as it was one before pgpool-II 4.1.
    CheckTempTable {
        Catalog = "catalog" | "on" | "true" | "yes" | "1",
        Trace = "trace",
        None = "none" | "off" | "false" | "no" | "0",
    }
    /// `log_min_messages` and `client_min_messages`.
    MessageLevel {
        Debug5 = "debug5",
        Debug4 = "debug4",
        Debug3 = "debug3",
        Debug2 = "debug2" | "debug",
        Debug1 = "debug1",
        Info = "info",
        Notice = "notice",
        Warning = "warning",
        Error = "error",
        Log = "log",
        Fatal = "fatal",
        Panic = "panic",
    }
    /// `log_error_verbosity`.
    LogErrorVerbosity { Terse = "terse", Default = "default", Verbose = "verbose" }
    /// `log_backend_messages`.
    LogBackendMessages { None = "none", Terse = "terse", Verbose = "verbose" }
    /// `log_standby_delay`.
    LogStandbyDelay { Always = "always", IfOverThreshold = "if_over_threshold", None = "none" }
    /// `syslog_facility`.
    SyslogFacility {
        Local0 = "LOCAL0",
        Local1 = "LOCAL1",
        Local2 = "LOCAL2",
        Local3 = "LOCAL3",
        Local4 = "LOCAL4",
        Local5 = "LOCAL5",
        Local6 = "LOCAL6",
        Local7 = "LOCAL7",
    }
    /// `memqcache_method`.
    MemqcacheMethod { Shmem = "shmem", Memcached = "memcached" }
    /// `wd_leader_election`: how the members choose their leader.
    WdLeaderElection {
        Members = "members",
        Etcd = "etcd",
        Kubernetes = "kubernetes",
    }
    /// `wd_auth_method`: how members prove `wd_authkey`.
    WdAuthMethod { Auto = "auto", Tls = "tls", Pgpool = "pgpool" }
    /// `wd_lifecheck_method`.
    WdLifecheckMethod { Query = "query", Heartbeat = "heartbeat", External = "external" }
}
