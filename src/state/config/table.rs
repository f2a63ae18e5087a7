//! Table of all parameters: name, type, default, range, unit, time of change and description. `Config`, the
//! sample file and the reference page are generated from it.
//! Names, ranges and defaults are those of pgpool-II, so that its files work; other parameters are marked
//! "(pgbalancer only)". `recommended` gives the default with `profile = recommended`.

use std::path::PathBuf;
use std::time::Duration;

use super::check::{
    backend_flags, log_destinations, mqtt_broker, mqtt_client_id, mqtt_prefix, otlp_endpoint,
};
use super::clusters::check_cluster_name;
use super::databases::check_name;
use super::enums::*;
use super::field::{ConfigField, PerNode};
use super::lists;
use super::mqtt::DEFAULT_CLIENT_ID;
use super::mqtt_topics::check_topics;
use super::param::*;
use super::profile::{
    ALGORITHM, AUTH_QUERY, CHECK_PERIOD, CHECK_USER, PID_FILE, SESSIONS, WORK_DIR, WORKERS,
    lacks_replication_check, moves_reads_by_load,
};
use super::require_auth;
use super::timeouts;

macro_rules! parameters {
    ($( $group:ident { $( $name:ident: $type:ty = $spec:expr, $change:ident, $about:literal; )* } )*) => {
        /// The configuration, with one field per parameter.
        #[derive(Clone, PartialEq)]
        pub struct Config {
            /// Directory of the configuration file; relative paths start here.
            pub base_dir: PathBuf,
            /// Name of this cluster, if the service has had several at its start.
            pub cluster: Option<String>,
            /// Number of this watchdog member.
            pub own_member: usize,
            /// True if the files set `allow_clear_text_frontend_auth`, even to its default.
            pub names_clear_text_auth: bool,
            /// Row in the table of databases that overrides the common values.
            pub database_row: Option<usize>,
            /// Other members, or the sessions of some row, must see the commits of all sessions (`read_after_write`).
            pub has_commit_readers: bool,
            /// `read_after_write` is `global` only by default, so reads also see the writes through other instances.
            pub follows_instances: bool,
            $($( #[doc = $about] pub $name: $type, )*)*
        }

        /// All parameters, in the order of the sample file.
        pub static PARAMETERS: &[Param] = &[ $($( Param {
            name: stringify!($name),
            group: Group::$group,
            change: Change::$change,
            spec: $spec,
            description: $about,
            field: |config| &config.$name,
            field_mut: |config| &mut config.$name,
        }, )*)* ];

        impl Default for Config {
            fn default() -> Self {
                Config {
                    base_dir: PathBuf::new(),
                    cluster: None,
                    own_member: 0,
                    names_clear_text_auth: false,
                    database_row: None,
                    has_commit_readers: false,
                    follows_instances: false,
                    $($( $name: start(&$spec), )*)*
                }
            }
        }
    };
}

/// Creates a field with the default value of its row.
fn start<T: ConfigField>(spec: &Spec) -> T {
    match T::with_value(spec.kind.default_value()) {
        Some(field) => field,
        // Type and kind of the row differ; the test below creates all rows.
        None => unreachable!("type and kind of a parameter differ"),
    }
}

parameters! {
    Profile {
        profile: Profile = words("pgpool", Profile::WORDS), Init,
            "Defaults of all other parameters: pgpool-II's, or the recommended ones (pgbalancer only).";
    }
    Connection {
        listen_addresses: Vec<String> = list("localhost", ',').public(), Init,
            "TCP/IP addresses to listen on for clients; '*' means all, '' none.";
        port: i64 = port(9999), Init,
            "Port for client connections, over TCP/IP and on the Unix-domain sockets.";
        read_only_port: i64 = int(0, 0, 65_535), Init,
            "Further port for clients, whose statements all run on standbys; 0 means none (pgbalancer only).";
        read_only_fallback: bool = switch(false), Reload,
            "Lets the primary serve read-only endpoints while no standby is usable (pgbalancer only).";
        unix_socket_directories: Vec<String> = list("/tmp", ',').was(&["socket_dir"]), Init,
            "Directories of the Unix-domain sockets for clients.";
        unix_socket_group: String = text(""), Init,
            "Owning group of the Unix-domain sockets; '' uses the group of the process.";
        unix_socket_permissions: i64 = mode(0o777, 0o777), Init,
            "Access permissions of the Unix-domain sockets, in octal.";
        pcp_listen_addresses: Vec<String> = list("localhost", ','), Init,
            "TCP/IP addresses to listen on for PCP clients; '*' means all, '' none.";
        pcp_port: i64 = port(9898), Init,
            "Port for PCP connections.";
        pcp_socket_dir: Vec<String> = list("/tmp", ','), Init,
            "Directories of the Unix-domain sockets for PCP; their permissions decide who can connect.";
        pcp_node_info_format: PcpNodeInfoFormat = words("4.4", PcpNodeInfoFormat::WORDS), Reload,
            "Output of pcp_node_info; 4.3 suits tools of pgpool-II 4.3 and older (pgbalancer only).";
        listen_backlog_multiplier: i64 = int(2, 1, INT_MAX), Init,
            "Length of the queue of pending connections, as a multiple of num_init_children.";
        serialize_accept: bool = switch(false), Init,
            "Has no effect: the kernel always wakes only one idle worker for a new client.";
        reserved_connections: i64 = int(0, 0, INT_MAX), Init,
            "Session slots kept free by rejecting further clients; 0 makes clients wait instead.";
        ignore_startup_parameters: Vec<String> = list("", ','), Reload,
            "Startup parameters of clients that have no effect, as in pgbouncer (pgbalancer only).";
    }
    Backends {
        backend_hostname: PerNode<String> = text("").each().example("'host1'").public(), Reload,
            "Host name or address of the backend, or directory of its Unix-domain socket.";
        backend_port: PerNode<i64> = port(5432).each().example("5432"), Reload,
            "Port of the backend.";
        backend_weight: PerNode<f64> = float(1.0, 0.0, 100_000_000.0).each().example("1"), Reload,
            "Share of reads sent to the backend, relative to the other weights; 0 means none.";
        backend_data_directory: PerNode<String> = text("").each().example("'/data'"), Reload,
            "Data directory of the backend, passed to failover and recovery commands.";
        backend_application_name: PerNode<String> = text("").each().example("'server0'").public(), Reload,
            "application_name with which the standby connects to the primary for replication.";
        backend_flag: PerNode<String> =
            checked("ALLOW_TO_FAILOVER", backend_flags).each().example("'ALLOW_TO_FAILOVER'").public(), Reload,
            "ALLOW_TO_FAILOVER or DISALLOW_TO_FAILOVER, and ALWAYS_PRIMARY, separated by |.";
        backend_replication_hostname: PerNode<String> = text("").each().example("'host1.replication'"), Reload,
            "Host name with which standbys connect to the backend; '' uses backend_hostname (pgbalancer only).";
        backend_replication_port: PerNode<i64> = int(0, 0, 65535).each().example("5432"), Reload,
            "Port with which standbys connect to the backend; 0 uses backend_port (pgbalancer only).";
        backend_priority: PerNode<i64> = int(1, 0, INT_MAX).each().example("1"), Reload,
            "Among standbys with equal WAL, a failover promotes the highest; 0 means never (pgbalancer only).";
        backend_options: PerNode<String> = text("").each().example("'endpoint=ep-1'"), Reload,
            "Words for the startup parameter options of all connections to the backend (pgbalancer only).";
        backend_sslmode: PerNode<BackendSslmode> =
            words("auto", BackendSslmode::WORDS).all_or_each(), Reload,
            "libpq's sslmode; auto: prefer, but allow with ssl = off and no profile (pgbalancer only).";
        backend_sslrootcert: String = text(""), Reload,
            "CA certificates for verify-ca and verify-full; '' uses ssl_ca_cert, 'none' none (pgbalancer only).";
        backend_sslcert: String = text(""), Reload,
            "Client certificate for logins to servers; '' sends none (pgbalancer only).";
        backend_sslkey: String = text(""), Reload,
            "Private key of backend_sslcert; '' if that file contains it (pgbalancer only).";
        backend_ssl_ciphers: String = text(""), Reload,
            "Replaces ssl_ciphers for connections to servers (pgbalancer only).";
        backend_ssl_tls13_ciphers: String = text(""), Reload,
            "Replaces ssl_tls13_ciphers for connections to servers (pgbalancer only).";
        backend_ssl_min_protocol_version: String = text(""), Reload,
            "Replaces ssl_min_protocol_version for connections to servers (pgbalancer only).";
        backend_ssl_max_protocol_version: String = text(""), Reload,
            "Replaces ssl_max_protocol_version for connections to servers (pgbalancer only).";
        backend_require_auth: String = checked("", require_auth::check), Reload,
            "Methods that servers may ask for, as require_auth of libpq; '' allows all (pgbalancer only).";
        backend_clustering_mode: ClusteringMode =
            words("streaming_replication", ClusteringMode::WORDS), Init,
            "Replication method; native_replication and snapshot_isolation are done by pgbalancer.";
        backend_discovery: BackendDiscovery = words("off", BackendDiscovery::WORDS), Init,
            "Source of the node list, if another program manages the servers (pgbalancer only).";
        backend_discovery_addresses: Vec<String> = list("", ','), Reload,
            "Addresses at which backend_discovery asks for the nodes (pgbalancer only).";
        backend_discovery_ca_file: String = text(""), Reload,
            "CA certificates for https addresses; '' uses those of the system (pgbalancer only).";
        backend_discovery_cert_file: String = text(""), Reload,
            "Client certificate for the REST API of Patroni (pgbalancer only).";
        backend_discovery_key_file: String = text(""), Reload,
            "Private key of backend_discovery_cert_file (pgbalancer only).";
    }
    Pool {
        process_management_mode: ProcessManagementMode = words("static", ProcessManagementMode::WORDS), Reload,
            "Whether the number of worker processes is fixed or follows the load.";
        process_management_strategy: ProcessManagementStrategy =
            words("gentle", ProcessManagementStrategy::WORDS), Reload,
            "How fast idle workers are stopped in dynamic mode.";
        num_init_children: i64 = int(32, 1, INT_MAX).recommended_as(WORKERS), Init,
            "Number of worker processes; each serves sessions_per_child clients. Maximum in dynamic mode.";
        sessions_per_child: i64 = int(1, 1, 100_000).recommended_as(SESSIONS), Init,
            "Maximum number of clients of a worker; 1 is the model of pgpool-II (pgbalancer only).";
        pool_mode: PoolMode = words("session", PoolMode::WORDS).recommended("transaction"), Init,
            "When a session releases its server connections (pgbalancer only).";
        function_state_list: String = checked("", lists::check_function_states), Reload,
            "Session state of functions: name:stateless or name:stateful, comma-separated (pgbalancer only).";
        pool_concurrency: i64 = int(-1, -1, INT_MAX), Init,
            "Short statements at once per worker and backend; -1: measured, 0: no limit (pgbalancer only).";
        read_batch_size: i64 = int(64, 1, 1000), Reload,
            "Waiting reads that are sent to a backend together; 1: none (pgbalancer only).";
        auto_prepare: bool = switch(false).recommended("on"), Reload,
            "Runs frequent reads as prepared statements, as long as that is faster (pgbalancer only).";
        describe_from_memory: bool = switch(false), Reload,
            "Only if all DDL passes through here: describes known reads without a server (pgbalancer only).";
        drop_empty_temp_tables: bool = switch(false), Reload,
            "While others wait for a connection, idle sessions lose empty temporary tables (pgbalancer only).";
        default_pool_size: i64 = int(0, 0, INT_MAX).recommended("40"), Reload,
            "Maximum number of server connections per user, database and backend; 0: no limit (pgbalancer only).";
        min_pool_size: i64 = int(0, 0, INT_MAX), Reload,
            "Server connections per user, database and backend that stay open when idle (pgbalancer only).";
        reserve_pool_size: i64 = int(0, 0, INT_MAX), Reload,
            "Further server connections for clients that wait for reserve_pool_timeout (pgbalancer only).";
        user_pool_mode_list: String = checked("", lists::check_modes), Reload,
            "pool_mode of single server users, as user:mode, separated by commas (pgbalancer only).";
        user_pool_size_list: String = checked("", lists::check_limits), Reload,
            "default_pool_size of single server users, as user:size, separated by commas (pgbalancer only).";
        user_reserve_pool_size_list: String = checked("", lists::check_limits), Reload,
            "reserve_pool_size of single server users, as user:size, separated by commas (pgbalancer only).";
        reserve_pool_timeout: Duration = seconds(5, 0, INT_MAX), Reload,
            "Waiting time after which a client may use the connections of reserve_pool_size (pgbalancer only).";
        query_wait_notify: Option<Duration> = seconds(5, 0, INT_MAX), Reload,
            "Time after which a client is told that it waits for a server connection; 0: never (pgbalancer only).";
        backend_max_connections: PerNode<i64> = int(0, 0, INT_MAX).all_or_each(), Reload,
            "Maximum number of server connections to a backend; 0: what the server allows (pgbalancer only).";
        notification_loss_policy: NotificationLossPolicy = words("disconnect", NotificationLossPolicy::WORDS), Reload,
            "What a client with LISTEN gets after lost notifications; notify: an empty one (pgbalancer only).";
        min_spare_children: i64 = int(5, 1, INT_MAX), Reload,
            "Minimum number of idle workers in dynamic mode.";
        max_spare_children: i64 = int(10, 1, INT_MAX), Reload,
            "Maximum number of idle workers in dynamic mode.";
        max_pool: i64 = int(4, 0, INT_MAX), Init,
            "Maximum number of cached pairs of user and database, per session slot of a worker.";
        connection_cache: bool = switch(true), Init,
            "Caches server connections for later sessions.";
        tcp_keepalives_idle: Duration = seconds(60, 0, 32767).recommended("5").also_if(lacks_replication_check), Init,
            "Silence on a server connection before a TCP keepalive; 0: the system's default (pgbalancer only).";
        tcp_keepalives_interval: Duration = seconds(0, 0, 32767).recommended("1").also_if(lacks_replication_check), Init,
            "Time between two TCP keepalives; 0: the system's default (pgbalancer only).";
        tcp_keepalives_count: i64 = int(0, 0, 127).recommended("5").also_if(lacks_replication_check), Init,
            "Unanswered TCP keepalives that end a connection; 0: the system's default (pgbalancer only).";
        drain_timeout: Duration = seconds(8, 0, INT_MAX), Reload,
            "Time to close all sessions on SIGTERM in a container, or after an upgrade (pgbalancer only).";
        upgrade_drain_delay: Option<Duration> = seconds(1800, 0, INT_MAX), Reload,
            "Time after an upgrade until the old program closes its sessions; 0 means never (pgbalancer only).";
        child_life_time: Option<Duration> = seconds(300, 0, INT_MAX), Init,
            "Idle time after which a worker process is replaced; 0 disables this.";
        child_max_connections: i64 = int(0, 0, INT_MAX), Init,
            "Number of client connections after which a worker is replaced once it is idle; 0 disables this.";
        connection_life_time: Option<Duration> =
            seconds(0, 0, INT_MAX).was(&["server_idle_timeout"]).recommended("60"), Init,
            "Idle time after which a cached server connection is closed; 0 disables this.";
        server_lifetime: Option<Duration> = seconds(0, 0, INT_MAX).recommended("3600"), Reload,
            "Age at which a server connection is replaced, after its transaction; 0: never (pgbalancer only).";
        server_sleep_timeout: Option<Duration> = seconds(0, 0, INT_MAX), Reload,
            "Time without clients after which a single server gets no connections; 0: never (pgbalancer only).";
        client_idle_limit: Option<Duration> = seconds(0, 0, INT_MAX), Superuser,
            "Idle time after which a client is disconnected; 0 disables this.";
        session_memory_limit: i64 = kilobytes(INT_MAX, 4096, INT_MAX).recommended("65536"), Reload,
            "Memory for prepared statements and other state above which a session ends (pgbalancer only).";
        total_memory_limit: i64 = kilobytes(0, 0, INT_MAX), Reload,
            "Memory for the whole program, at least 64MB; 0: that of its cgroup or host (pgbalancer only).";
        parser_timeout: Duration = millis(5000, 1, INT_MAX), Reload,
            "Maximum time to parse a text above 4 kB; then it counts as a write (pgbalancer only).";
        parser_memory_limit: i64 = kilobytes(262_144, 1024, INT_MAX), Reload,
            "Maximum memory to parse a text above 4 kB; then it counts as a write (pgbalancer only).";
        max_user_client_connections: i64 = int(0, 0, INT_MAX), Reload,
            "Maximum number of client connections per user; 0 means no limit (pgbalancer only).";
        max_user_client_connections_list: String = checked("", lists::check_limits), Reload,
            "Limits for individual users: user:limit, comma-separated (pgbalancer only).";
        max_db_client_connections: i64 = int(0, 0, INT_MAX), Reload,
            "Maximum number of client connections per database; 0 means no limit (pgbalancer only).";
        max_db_client_connections_list: String = checked("", lists::check_limits), Reload,
            "Limits for individual databases: database:limit, comma-separated (pgbalancer only).";
        max_user_connections: i64 = int(0, 0, INT_MAX), Reload,
            "Server connections per user and backend; clients, if they never queue (pgbalancer only).";
        max_user_connections_list: String = checked("", lists::check_limits), Reload,
            "Limits for individual users: user:limit, comma-separated (pgbalancer only).";
        max_db_connections: i64 = int(0, 0, INT_MAX), Reload,
            "Server connections per database and backend; clients, if they never queue (pgbalancer only).";
        max_db_connections_list: String = checked("", lists::check_limits), Reload,
            "Limits for individual databases: database:limit, comma-separated (pgbalancer only).";
        query_timeout: String = checked("0", timeouts::check).public(), Reload,
            "Maximum time of a statement, such as 30s; 0 means no limit (pgbalancer only).";
        query_timeout_list: String = checked("", timeouts::check_list), Reload,
            "Other values, as user:name:time, role:name:time or database:name:time (pgbalancer only).";
        transaction_timeout: String = checked("0", timeouts::check).public(), Reload,
            "Maximum time of a transaction; 0 means no limit (pgbalancer only).";
        transaction_timeout_list: String = checked("", timeouts::check_list), Reload,
            "Other values of transaction_timeout, as in query_timeout_list (pgbalancer only).";
        idle_transaction_timeout: String = checked("0", timeouts::check).public(), Reload,
            "Maximum time between two statements of a transaction; 0 means no limit (pgbalancer only).";
        idle_transaction_timeout_list: String = checked("", timeouts::check_list), Reload,
            "Other values of idle_transaction_timeout, as in query_timeout_list (pgbalancer only).";
        query_wait_timeout: String = checked("120", timeouts::check).public(), Reload,
            "Maximum time that a statement waits for a server connection; 0: no limit (pgbalancer only).";
        query_wait_timeout_list: String = checked("", timeouts::check_list), Reload,
            "Other values of query_wait_timeout, as in query_timeout_list (pgbalancer only).";
        reset_query_list: Vec<String> = list("ABORT;DISCARD ALL", ';'), Reload,
            "Statements that reset a server connection at the end of a session, separated by semicolons.";
    }
    Databases {
        database_name: PerNode<String> = checked("", check_name).each_database("'shop'"), Reload,
            "Name that clients ask for; '*': all others, which are refused without it (pgbalancer only).";
        database_cluster: PerNode<String> = checked("", check_cluster_name).each_database("''"), Reload,
            "Cluster in clusters/NAME/pgbalancer.conf; '' means the servers of this file (pgbalancer only).";
        database_dbname: PerNode<String> = checked("", check_name).each_database("'shop_v2'"), Reload,
            "Name of the database on the servers, if it is another one (pgbalancer only).";
        database_user: PerNode<String> = checked("", check_name).each_database("'app'"), Reload,
            "User on the servers for all clients, after their own authentication (pgbalancer only).";
        database_password: PerNode<String> = text("").hidden().each_database("''"), Reload,
            "Password of database_user; '' takes it from pool_passwd (pgbalancer only).";
        database_auth_user: PerNode<String> = checked("", check_name).each_database("'lookup'"), Reload,
            "Replaces auth_user for this name; '' turns auth_query off for it (pgbalancer only).";
        database_connect_query: PerNode<String> = text("").each_database("'SET search_path = shop'"), Reload,
            "SQL that runs on each new server connection, and after its reset (pgbalancer only).";
        database_pool_mode: PerNode<PoolMode> =
            words("session", PoolMode::WORDS).each_database("session"), Reload,
            "Replaces pool_mode for this name (pgbalancer only).";
        database_pool_size: PerNode<i64> = int(0, 0, INT_MAX).each_database("10"), Reload,
            "Replaces default_pool_size for this name (pgbalancer only).";
        database_min_pool_size: PerNode<i64> = int(0, 0, INT_MAX).each_database("2"), Reload,
            "Replaces min_pool_size for this name (pgbalancer only).";
        database_reserve_pool_size: PerNode<i64> = int(0, 0, INT_MAX).each_database("2"), Reload,
            "Replaces reserve_pool_size for this name (pgbalancer only).";
        database_query_wait_timeout: PerNode<String> =
            checked("0", timeouts::check).each_database("'30s'"), Reload,
            "Replaces query_wait_timeout for this name (pgbalancer only).";
        database_read_after_write: PerNode<ReadAfterWrite> =
            words("off", ReadAfterWrite::WORDS).each_database("off"), Reload,
            "Replaces read_after_write for this name (pgbalancer only).";
        database_nodes: PerNode<Vec<String>> = list("", ',').each_database("''"), Reload,
            "Numbers of the nodes that serve reads for this name; '' means all (pgbalancer only).";
        database_read_only: PerNode<bool> = switch(false).each_database("off"), Reload,
            "Runs all statements for this name on standbys (pgbalancer only).";
    }
    Authentication {
        enable_pool_hba: bool = switch(false).recommended("on"), Reload,
            "Uses pool_hba.conf for client authentication.";
        pool_passwd: String = text("pool_passwd").hidden(), Init,
            "File with user names and passwords for authentication; '' disables it.";
        authentication_timeout: Option<Duration> = seconds(60, 0, INT_MAX), Init,
            "Maximum time to complete client authentication; 0 means no limit.";
        proxy_protocol_networks: String = checked("", lists::check_networks), Reload,
            "Networks of TCP balancers, whose connections must begin with a PROXY header (pgbalancer only).";
        max_unfinished_logins: i64 = int(100, 0, INT_MAX), Reload,
            "Logins per address and worker that may wait for the client; 0 means no limit (pgbalancer only).";
        auth_failure_delay: Duration = millis(0, 0, 60_000), Reload,
            "Delay before a failed login is reported, one by one per address; 0 disables (pgbalancer only).";
        auth_user: String = text("").recommended_as(CHECK_USER), Reload,
            "User that runs auth_query; its password must be in pool_passwd (pgbalancer only).";
        auth_query: String = text("").recommended_as(AUTH_QUERY), Reload,
            "Query for name and password of user $1 if not in pool_passwd; needs pool_hba (pgbalancer only).";
        krb_server_keyfile: String = text("krb5.keytab"), Reload,
            "Keytab that checks the Kerberos tickets of clients, for the method gss (pgbalancer only).";
        backend_krb_keyfile: String = text(""), Reload,
            "Keytab whose first principal logs in to servers that ask for Kerberos (pgbalancer only).";
        backend_krbsrvname: String = text("postgres"), Reload,
            "Kerberos service name of the servers, as krbsrvname of libpq (pgbalancer only).";
        backend_password_command: PerNode<String> = text("").all_or_each(), Reload,
            "Command that prints expiring passwords for logins to the backend (pgbalancer only).";
        backend_password_users: Vec<String> = list("", ','), Reload,
            "Users whose passwords backend_password_command prints (pgbalancer only).";
        backend_password_lifetime: Duration = seconds(600, 10, INT_MAX), Reload,
            "Time for which a password of backend_password_command is valid (pgbalancer only).";
        auth_dbname: String = text("postgres"), Reload,
            "Database in which auth_query runs; '' is that of each client (pgbalancer only).";
        auth_query_cache_expiry: Duration = seconds(60, 0, INT_MAX).recommended("1"), Reload,
            "Time for which results of auth_query are cached; 0 disables caching (pgbalancer only).";
        login_cache_ttl: Duration = seconds(10, 1, INT_MAX), Reload,
            "Time after a login to a server in which clients of that user need none (pgbalancer only).";
        operator_users: Vec<String> = list("", ','), Reload,
            "Users with the rights of a superuser in PGPOOL commands and SHOW reports (pgbalancer only).";
        pgbouncer_admin_users: Vec<String> = list("", ','), Reload,
            "Users that may run all commands in the console database pgbouncer (pgbalancer only).";
        pgbouncer_stats_users: Vec<String> = list("", ','), Reload,
            "Users that may run SHOW in the console database pgbouncer (pgbalancer only).";
        allow_clear_text_frontend_auth: bool = switch(false), Reload,
            "Without pool_hba: requests clear-text passwords from users that are not in pool_passwd.";
        allow_server_trust: bool = switch(false), Reload,
            "With the method password: admits clients of which the server demands none (pgbalancer only).";
    }
    Tls {
        ssl: bool = switch(false), Init,
            "Enables TLS for client connections and server connections.";
        ssl_key: String = text(""), Reload,
            "File with the private key of the certificate.";
        ssl_cert: String = text(""), Reload,
            "File with the certificate.";
        ssl_ca_cert: String = text(""), Reload,
            "File with the CA certificates that verify clients and backends.";
        ssl_ca_cert_dir: String = text(""), Reload,
            "Directory with CA certificates that verify clients and backends.";
        ssl_crl_file: String = text(""), Reload,
            "File with the certificate revocation list.";
        ssl_ciphers: String = text("HIGH:MEDIUM:+3DES:!aNULL"), Reload,
            "Allowed ciphers up to TLS 1.2, in OpenSSL's syntax.";
        ssl_tls13_ciphers: String = text(""), Reload,
            "Allowed ciphers of TLS 1.3, separated by colons; '' uses those of OpenSSL (pgbalancer only).";
        ssl_prefer_server_ciphers: bool = switch(false), Reload,
            "Uses the cipher order of ssl_ciphers rather than the client's.";
        ssl_ecdh_curve: String = text("prime256v1"), Reload,
            "Curve for ECDH key exchange.";
        ssl_dh_params_file: String = text(""), Reload,
            "File with Diffie-Hellman parameters; '' uses built-in ones.";
        ssl_passphrase_command: String = text(""), Reload,
            "Command that prints the passphrase of the private key; %p is replaced by the prompt.";
        ssl_min_protocol_version: SslMinProtocolVersion =
            words("TLSv1.2", SslMinProtocolVersion::WORDS), Reload,
            "Minimum TLS version (pgbalancer only).";
        ssl_max_protocol_version: SslMaxProtocolVersion = words("newest", SslMaxProtocolVersion::WORDS), Reload,
            "Maximum TLS version; newest means no limit (pgbalancer only).";
    }
    Log {
        log_destination: String = checked("stderr", log_destinations), Reload,
            "Log destinations: stderr, syslog, or both, comma-separated.";
        log_line_prefix: String = text("%m: %a pid %p: "), Reload,
            "Prefix of log lines: %a application, %p PID, %P process, %t time, %m with ms, %d, %u, %l, %%.";
        log_format: LogFormat = words("text", LogFormat::WORDS), Reload,
            "text as in pgpool-II, or json with one object per line (pgbalancer only).";
        log_min_messages: MessageLevel = words("warning", MessageLevel::WORDS), Superuser,
            "Minimum severity of messages written to the log.";
        client_min_messages: MessageLevel = words("notice", MessageLevel::WORDS), Session,
            "Minimum severity of pgbalancer's own messages sent to the client.";
        log_error_verbosity: LogErrorVerbosity = words("default", LogErrorVerbosity::WORDS), Superuser,
            "Amount of detail of each message.";
        log_connections: bool = switch(false), Reload,
            "Logs each client connection.";
        log_disconnections: bool = switch(false), Reload,
            "Logs the end of each client connection.";
        log_hostname: bool = switch(false), Reload,
            "Logs host names of clients in addition to IP addresses.";
        application_name_add_host: bool = switch(false), Reload,
            "Adds address and port of a client to its application_name on the servers (pgbalancer only).";
        log_pcp_processes: bool = switch(false), Reload,
            "Logs the start and exit of PCP processes.";
        log_min_duration_statement: Option<Duration> = millis(-1, -1, INT_MAX).never(-1), Superuser,
            "Logs statements that run at least this long; 0 logs all, -1 none (pgbalancer only).";
        max_tracked_statements: i64 = int(1000, 0, 10_000), Init,
            "Rows of each worker for SHOW POOL_STATEMENTS; 0 turns the statistics off (pgbalancer only).";
        log_statement: bool = switch(false), Superuser,
            "Logs all SQL statements.";
        log_per_node_statement: bool = switch(false), Superuser,
            "Logs each statement once for each node that it is sent to.";
        notice_per_node_statement: bool = switch(false), Session,
            "Sends the client a NOTICE with the node that each statement is sent to.";
        log_client_messages: bool = switch(false), Superuser,
            "Logs protocol messages received from clients.";
        log_backend_messages: LogBackendMessages = words("none", LogBackendMessages::WORDS), Superuser,
            "Logs protocol messages received from backends.";
        log_standby_delay: LogStandbyDelay =
            words("if_over_threshold", LogStandbyDelay::WORDS).recommended("none"), Reload,
            "When to log the replication delay of standbys.";
        syslog_facility: SyslogFacility = words("LOCAL0", SyslogFacility::WORDS), Reload,
            "Syslog facility, if log_destination includes syslog.";
        syslog_ident: String = text("pgpool"), Reload,
            "Program name in syslog.";
        logging_collector: bool = switch(false), Init,
            "Starts a process that writes stderr into log files.";
        log_directory: String = text("/tmp/pgpool_logs"), Reload,
            "Directory of the log files, relative to the working directory (/ for a daemon).";
        log_filename: String = text("pgpool-%Y-%m-%d_%H%M%S.log"), Reload,
            "Name of the log files, with strftime escapes.";
        log_file_mode: i64 = mode(0o600, INT_MAX), Reload,
            "Permissions of the log files, in octal.";
        log_rotation_age: Duration = minutes(1440, 0, INT_MAX), Reload,
            "Age at which a new log file is started; 0 disables this.";
        log_rotation_size: i64 = kilobytes(10240, 0, 2_097_151), Reload,
            "Size at which a new log file is started; 0 disables this.";
        log_truncate_on_rotation: bool = switch(false), Reload,
            "Truncates an existing log file of the same name on time-based rotation.";
    }
    Traces {
        otlp_endpoint: String = checked("", otlp_endpoint), Reload,
            "OpenTelemetry collector, such as http://localhost:4318; '' sends no traces (pgbalancer only).";
        otlp_headers: Vec<String> = list("", ',').hidden(), Reload,
            "Headers for the collector: name=value, comma-separated (pgbalancer only).";
        otlp_sample_rate: f64 = float(0.01, 0.0, 1.0), Reload,
            "Share of traced statements, besides those in a trace of the client (pgbalancer only).";
    }
    Files {
        pid_file_name: String = text("/var/run/pgpool/pgpool.pid").recommended_as(PID_FILE), Init,
            "File with the process ID.";
        work_dir: String = text("/tmp").was(&["logdir"]).recommended_as(WORK_DIR), Init,
            "Directory of pgpool_status and other state files.";
    }
    Balance {
        load_balance_mode: bool = switch(true), Init,
            "Distributes reads among the backends.";
        ignore_leading_white_space: bool = switch(true), Reload,
            "Allows load balancing of statements that begin with white space.";
        read_only_function_list: Vec<String> = patterns(',').was(&["white_function_list"]), Reload,
            "Functions that do not write (regular expressions); if set, all others count as writing.";
        write_function_list: Vec<String> = patterns(',').was(&["black_function_list"]), Reload,
            "Functions that write (regular expressions).";
        primary_routing_query_pattern_list: Vec<String> = patterns(';').was(&["black_query_pattern_list"]), Reload,
            "Statements sent to the primary (regular expressions), separated by semicolons.";
        database_redirect_preference_list: String = checked("", lists::check_redirects), Reload,
            "Nodes for the reads of a database: database:node(weight), comma-separated.";
        app_name_redirect_preference_list: String = checked("", lists::check_redirects), Reload,
            "Nodes for reads and replication of an application: application_name:node(weight), comma-separated.";
        user_redirect_preference_list: String = checked("", lists::check_redirects), Reload,
            "Nodes for the reads of a user: user:node(weight), comma-separated.";
        allow_sql_comments: bool = switch(false).recommended("on"), Session,
            "Allows load balancing of statements that begin with a comment.";
        disable_load_balance_on_write: DisableLoadBalanceOnWrite =
            words("transaction", DisableLoadBalanceOnWrite::WORDS), Reload,
            "How long reads go to the primary after a write in the same session.";
        balance_writable_transactions: bool = switch(true).recommended("off"), Reload,
            "Lets standbys serve reads of transactions that are not READ ONLY (pgbalancer only).";
        dml_adaptive_object_relationship_list: String = checked("", lists::check_relationships), Reload,
            "For dml_adaptive: tables written indirectly, as table:table or function():table.";
        pgpool_quirks: bool = switch(false), Reload,
            "Routes as pgpool-II even where that is wrong; see compat/quirks.md (pgbalancer only).";
        read_after_write: ReadAfterWrite =
            words("off", ReadAfterWrite::WORDS).recommended("global").also_if(moves_reads_by_load), Session,
            "Commits that a read sees: of its session, this instance, all members, or all (pgbalancer only).";
        monotonic_reads: bool = switch(false).recommended("on").also_if(moves_reads_by_load), Reload,
            "Keeps a session from reading older data than it has read before (pgbalancer only).";
        statement_level_load_balance: bool = switch(false).recommended("on"), Reload,
            "Chooses the node for each read instead of once per session.";
        load_balance_algorithm: LoadBalanceAlgorithm =
            words("weighted_random", LoadBalanceAlgorithm::WORDS).recommended_as(ALGORITHM)
                .was(&["load_balance_mode_algo"]), Reload,
            "How the node for a read is chosen: by weight, load or latency (pgbalancer only).";
        track_table_mutation_table_size: i64 = int(2048, 128, 131_072), Init,
            "Number of slots for tracking written tables; two tables may share a slot.";
        track_table_mutation_table_buckets: i64 = int(1024, 64, 65536), Init,
            "Has no effect: written tables are tracked without buckets.";
        track_table_mutation_ttl_factor: f64 = float(5.0, 1.0, 100.0), Reload,
            "How long a written table is tracked, as a multiple of the replication delay.";
        track_table_mutation_max_staleness: Duration = millis(60000, 0, 3_600_000), Reload,
            "Maximum time for which a written table is tracked.";
        track_table_mutation_cold_start_duration: Duration = millis(2000, 0, 60000), Reload,
            "With dml_adaptive_global: time after startup during which all reads go to the primary.";
        check_temp_table: CheckTempTable = words("catalog", CheckTempTable::WORDS), Reload,
            "How temporary tables are detected; reads of them go to the primary.";
        check_unlogged_table: bool = switch(true), Session,
            "Detects unlogged tables; reads of them go to the primary.";
    }
    Streaming {
        sr_check_period: Option<Duration> = seconds(10, 0, INT_MAX), Reload,
            "Interval of delay reports. 0: no delay thresholds, and no periodic check unless a feature needs it.";
        sr_check_user: String = text(""), Reload,
            "User for the replication check; '' takes the login of the health check.";
        sr_check_password: String = text("").hidden(), Reload,
            "Password of sr_check_user; '' takes it from pool_passwd.";
        sr_check_database: String = text("postgres"), Reload,
            "Database for the replication check.";
        delay_threshold: i64 = bytes(0, 0, i64::MAX), Reload,
            "Replication delay in bytes above which a standby gets no reads; 0 disables the check.";
        delay_threshold_by_time: Duration = millis(0, 0, INT_MAX).recommended("5000"), Reload,
            "Replication delay in time above which a standby gets no reads; 0 disables the check.";
        prefer_lower_delay_standby: bool = switch(false).recommended("on"), Reload,
            "Prefers another standby to the primary for reads that a lagging standby cannot serve.";
        replication_delay_source_cmd: String = text(""), Reload,
            "Command that prints delays in ms, for all nodes or for the standbys; -1 means down.";
        replication_delay_source_timeout: i64 = int(10, 1, 3600), Reload,
            "Timeout of replication_delay_source_cmd, in seconds.";
    }
    Replication {
        replicate_select: bool = switch(false), Reload,
            "Native replication: runs reads on all backends.";
        insert_lock: bool = switch(true), Reload,
            "Native replication: serializes statements that use sequences, for equal values.";
        lobj_lock_table: String = text(""), Reload,
            "Has no effect: large objects get the same OID on all nodes.";
        replication_stop_on_mismatch: bool = switch(false), Reload,
            "Detaches backends whose response differs from that of the others.";
        failover_if_affected_tuples_mismatch: bool = switch(false), Reload,
            "Detaches backends on which a write affected a different number of rows.";
    }
    HealthCheck {
        health_check_period: PerNode<Option<Duration>> =
            seconds(0, 0, INT_MAX).all_or_each().recommended_as(CHECK_PERIOD), Reload,
            "Interval between health checks; 0 disables them.";
        health_check_timeout: PerNode<Option<Duration>> =
            seconds(20, 0, INT_MAX).all_or_each().recommended("3"), Reload,
            "Timeout of one attempt; 0 means 1 minute.";
        health_check_user: PerNode<String> = text("").all_or_each().recommended_as(CHECK_USER), Reload,
            "User for the health check.";
        health_check_password: PerNode<String> = text("").hidden().all_or_each(), Reload,
            "Password of health_check_user; '' takes it from pool_passwd.";
        health_check_database: PerNode<String> = text("postgres").all_or_each(), Reload,
            "Database for the health check.";
        health_check_max_retries: PerNode<i64> = int(0, 0, INT_MAX).all_or_each(), Reload,
            "Number of retries after a failed health check, before the backend is detached.";
        health_check_retry_delay: PerNode<Duration> = seconds(1, 0, INT_MAX).all_or_each(), Reload,
            "Delay between retries.";
        connect_timeout: PerNode<Option<Duration>> =
            millis(10000, 0, INT_MAX).all_or_each().recommended("3000"), Reload,
            "Timeout of the TCP handshake with a backend; 0: none. A login has as long, but at least the default.";
        health_check_test: bool = switch(false), Init,
            "For tests: simulates failed backends with the file backend_down_request in work_dir.";
    }
    Failover {
        failover_command: String = text(""), Reload,
            "Command to run after a backend was detached.";
        failover_by_sql: bool = switch(false), Reload,
            "Promotes a standby by SQL if there is no failover_command (pgbalancer only).";
        failover_max_loss_bytes: i64 = bytes(1_048_576, 0, i64::MAX), Reload,
            "WAL that failover_by_sql may lose with asynchronous replication (pgbalancer only).";
        failover_max_loss_time: Duration = seconds(5, 0, INT_MAX), Reload,
            "Time of commits that failover_by_sql may lose with asynchronous replication (pgbalancer only).";
        only_instance: String = text(""), Reload,
            "Identity of this host, if no other instance and no person promotes (pgbalancer only).";
        server_restart_command: String = text(""), Reload,
            "Command to restart the old primary in a switchover; '': pg_ctl on its host (pgbalancer only).";
        failback_command: String = text(""), Reload,
            "Command to run after a backend was attached.";
        follow_primary_command: String = text("").was(&["follow_master_command"]), Reload,
            "Command to run for each standby after the primary changed.";
        failover_on_backend_error: bool = switch(true).was(&["fail_over_on_backend_error"]), Reload,
            "Detaches a backend on connection errors; off leaves that to the health check.";
        failover_on_backend_shutdown: bool = switch(false), Reload,
            "Detaches a backend that reports its shutdown.";
        detach_false_primary: bool = switch(false), Reload,
            "Detaches the invalid primary if there are two.";
        search_primary_node_timeout: Option<Duration> = seconds(300, 0, INT_MAX), Reload,
            "Maximum time to search for the new primary; 0 means no limit.";
        auto_failback: bool = switch(false).recommended("on"), Reload,
            "Attaches a detached standby when it streams from the primary again.";
        auto_failback_interval: Duration = seconds(60, 0, INT_MAX).recommended("5"), Reload,
            "Minimum interval between automatic failbacks.";
        failover_session_policy: FailoverSessionPolicy = words("keep", FailoverSessionPolicy::WORDS), Reload,
            "Keeps or disconnects the sessions that use a failed backend (pgbalancer only).";
        failover_wait_timeout: Duration = seconds(30, 0, INT_MAX), Reload,
            "Maximum time that a statement waits for a new primary; 0: no wait (pgbalancer only).";
        pause_timeout: Option<Duration> = seconds(0, 0, INT_MAX), Session,
            "Maximum time that a statement waits during a pause; 0 means no limit (pgbalancer only).";
        max_pause_duration: Option<Duration> = seconds(600, 0, INT_MAX), Reload,
            "Time after which a forgotten pause ends by itself; 0 means never (pgbalancer only).";
    }
    Recovery {
        recovery_user: String = text(""), Reload,
            "User for online recovery.";
        recovery_password: String = text("").hidden(), Reload,
            "Password of recovery_user; '' takes it from pool_passwd.";
        recovery_database: String = text("postgres"), Reload,
            "Database for online recovery.";
        recovery_1st_stage_command: String = text(""), Reload,
            "Command of the first stage, in the data directory of the primary.";
        recovery_2nd_stage_command: String = text(""), Reload,
            "Command of the second stage, in the data directory of the primary.";
        recovery_timeout: Duration = seconds(90, 0, INT_MAX), Reload,
            "Maximum time for clients to disconnect, and for the recovered backend to start.";
        client_idle_limit_in_recovery: Option<Duration> = seconds(0, -1, INT_MAX), Superuser,
            "Idle time after which clients are disconnected in the second stage; -1: at once, 0: never.";
    }
    Watchdog {
        use_watchdog: bool = switch(false), Init,
            "Enables the watchdog, which coordinates several instances of pgbalancer.";
        trusted_servers: String = text(""), Init,
            "Hosts, comma-separated; if none of them responds, this member is isolated.";
        trusted_server_command: String = text("ping -q -c3 %h"), Reload,
            "Command that checks a trusted server; %h is replaced by its host name.";
        ping_path: String = text("/bin"), Init,
            "Has no effect: replaced by trusted_server_command.";
        wd_leader_election: WdLeaderElection = words("members", WdLeaderElection::WORDS), Init,
            "Whether the members choose their leader by votes, in etcd or in Kubernetes (pgbalancer only).";
        wd_etcd_addresses: Vec<String> = list("", ','), Init,
            "Addresses of etcd, and the key of the list of members there (pgbalancer only).";
        wd_kubernetes_lease: String = text("pgbalancer"), Init,
            "Name of the Lease with the list of members (pgbalancer only).";
        wd_kubernetes_address: String = text(""), Init,
            "Host and port of the Kubernetes API; '' means that of the pod (pgbalancer only).";
        wd_kubernetes_account_dir: String = text("/var/run/secrets/kubernetes.io/serviceaccount"), Init,
            "Directory with the files token, ca.crt and namespace (pgbalancer only).";
        etcd_user: String = text(""), Reload,
            "User in etcd, for the leader election and for backend_discovery (pgbalancer only).";
        etcd_password: String = text("").hidden(), Reload,
            "Password of etcd_user (pgbalancer only).";
        etcd_ca_file: String = text(""), Reload,
            "CA certificates of etcd; '' uses backend_discovery_ca_file (pgbalancer only).";
        etcd_cert_file: String = text(""), Reload,
            "Client certificate for etcd (pgbalancer only).";
        etcd_key_file: String = text(""), Reload,
            "Private key of etcd_cert_file (pgbalancer only).";
        wd_priority: i64 = int(1, 0, INT_MAX), Init,
            "Priority in leader elections; the member with the highest value becomes leader.";
        wd_authkey: String = text("").hidden(), Reload,
            "Secret shared by all members; '' disables authentication.";
        wd_auth_method: WdAuthMethod = words("auto", WdAuthMethod::WORDS), Reload,
            "pgpool admits pgpool-II, on a trusted network; auto: tls if wd_authkey is set (pgbalancer only).";
        wd_ipc_socket_dir: String = text("/tmp"), Init,
            "Directory of the Unix-domain socket for watchdog commands.";
        wd_listen_address: String = text(""), Init,
            "Address to listen on for other members; '' means the hostname of this member, '*' means all.";
        wd_listen_port: i64 = port(0), Init,
            "Port to listen on for other members; 0 means the wd_port of this member.";
        wd_channel_port: PerNode<i64> = port(9010).all_or_each(), Init,
            "Port on which members with wd_authkey share commands and limits; 0 disables it (pgbalancer only).";
        wd_write_leases: bool = switch(false).recommended("on"), Reload,
            "Writes need a lease of the members also with failover_command (pgbalancer only).";
        delegate_ip: String = text("").was(&["delegate_IP"]), Init,
            "Virtual IP address of the leader; '' means none.";
        if_cmd_path: String = text("/sbin").was(&["ifconfig_path"]), Init,
            "Directory of the programs in if_up_cmd and if_down_cmd.";
        if_up_cmd: String = text("/usr/bin/sudo /sbin/ip addr add $_IP_$/24 dev eth0 label eth0:0"), Init,
            "Command that adds the virtual IP address; $_IP_$ is replaced by it.";
        if_down_cmd: String = text("/usr/bin/sudo /sbin/ip addr del $_IP_$/24 dev eth0"), Init,
            "Command that removes the virtual IP address; $_IP_$ is replaced by it.";
        arping_path: String = text("/usr/sbin"), Init,
            "Directory of the program in arping_cmd.";
        arping_cmd: String = text("/usr/bin/sudo /usr/sbin/arping -U $_IP_$ -w 1 -I eth0"), Init,
            "Command that announces the virtual IP address in the network; $_IP_$ is replaced by it.";
        wd_escalation_command: String = text(""), Reload,
            "Command to run on a member that becomes leader.";
        wd_de_escalation_command: String = text(""), Reload,
            "Command to run on a member that is no longer leader.";
        clear_memqcache_on_escalation: bool = switch(true), Reload,
            "Clears the query cache of a member that becomes leader.";
        failover_when_quorum_exists: bool = switch(true), Init,
            "Allows failover only if the watchdog has a quorum.";
        failover_require_consensus: bool = switch(true), Init,
            "Allows failover only if most members agree that the backend has failed.";
        allow_multiple_failover_requests_from_node: bool = switch(false), Init,
            "Counts repeated failover requests of a member as separate votes.";
        enable_consensus_with_half_votes: bool = switch(false), Init,
            "Half of the votes is a majority if the number of members is even.";
        wd_monitoring_interfaces_list: Vec<String> = list("", ','), Init,
            "Network interfaces to monitor; 'any' means all except loopback.";
        wd_lifecheck_method: WdLifecheckMethod = words("heartbeat", WdLifecheckMethod::WORDS), Init,
            "How failed members are detected.";
        wd_interval: Duration = seconds(10, 0, INT_MAX), Init,
            "Interval between life checks.";
        wd_life_point: i64 = int(3, 0, INT_MAX), Init,
            "Number of failed life checks after which a member counts as dead (query method).";
        wd_lifecheck_query: String = text("SELECT 1"), Init,
            "Query of the life check (query method).";
        wd_lifecheck_dbname: String = text("template1"), Reload,
            "Database for the life check (query method).";
        wd_lifecheck_user: String = text(""), Reload,
            "User for the life check (query method).";
        wd_lifecheck_password: String = text("").hidden(), Reload,
            "Password of wd_lifecheck_user; '' takes it from pool_passwd.";
        wd_heartbeat_keepalive: Duration = seconds(2, 1, INT_MAX), Init,
            "Interval between heartbeat signals.";
        wd_heartbeat_deadtime: Duration = seconds(30, 1, INT_MAX), Init,
            "Time without a heartbeat signal after which a member counts as dead.";
        wd_remove_shutdown_nodes: bool = switch(false), Reload,
            "Members that were shut down do not count for the quorum.";
        wd_lost_node_removal_timeout: Option<Duration> = seconds(0, 0, INT_MAX), Reload,
            "Time after which a lost member does not count for the quorum; 0 disables this.";
        wd_no_show_node_removal_timeout: Option<Duration> = seconds(0, 0, INT_MAX), Reload,
            "Time after which a member that never connected does not count for the quorum; 0 disables this.";
    }
    WatchdogNodes {
        hostname: PerNode<String> = text("localhost").each().example("'balancer1'"), Reload,
            "Host name or address of the member; pgpool_node_id has the number of this member.";
        pgpool_port: PerNode<i64> = port(0).each().example("9999"), Reload,
            "Port for clients on the member.";
        wd_port: PerNode<i64> = port(0).each().example("9000"), Reload,
            "Port for the watchdog on the member.";
    }
    Heartbeat {
        heartbeat_device: PerNode<String> = text("").each_heartbeat(), Reload,
            "Network interface that sends the heartbeat signals.";
        heartbeat_hostname: PerNode<String> = text("").each_heartbeat().example("'balancer1'"), Reload,
            "Destination host of the heartbeat signals.";
        heartbeat_port: PerNode<i64> = port(0).each_heartbeat().example("9694"), Reload,
            "Destination port of the heartbeat signals.";
        wd_heartbeat_listen_addresses: String = text(""), Init,
            "Addresses for receiving heartbeats, separated by semicolons; '' means the hostname of this member.";
        wd_heartbeat_listen_port: i64 = int(0, 0, INT_MAX), Init,
            "Port to receive heartbeat signals on; 0 means the heartbeat_port of this member.";
    }
    Cache {
        memory_cache_enabled: bool = switch(false), Init,
            "Enables the query cache.";
        memqcache_method: MemqcacheMethod = words("shmem", MemqcacheMethod::WORDS), Init,
            "Storage of the query cache: shared memory or memcached.";
        memqcache_memcached_host: String = text("localhost"), Init,
            "Host name of memcached, or path of its Unix-domain socket.";
        memqcache_memcached_port: i64 = int(11211, 0, INT_MAX), Init,
            "Port of memcached.";
        memqcache_total_size: i64 = bytes(67_108_864, 0, i64::MAX), Init,
            "Size of the query cache (shmem).";
        memqcache_max_num_cache: i64 = int(1_000_000, 0, INT_MAX), Init,
            "Maximum number of cached results (shmem).";
        memqcache_expire: Option<Duration> = seconds(0, 0, INT_MAX), Init,
            "Lifetime of a cached result; 0 uses relcache_expire, or else 60 s.";
        memqcache_auto_cache_invalidation: bool = switch(true), Reload,
            "Discards cached results when one of their tables is written.";
        memqcache_maxcache: i64 = bytes(409_600, 0, INT_MAX), Init,
            "Maximum size of a cached result; memcached's option -I must be larger.";
        memqcache_cache_block_size: i64 = bytes(1_048_576, 512, INT_MAX), Init,
            "Has no effect: the cache does not use blocks.";
        memqcache_oiddir: String = text("/var/log/pgpool/oiddir"), Init,
            "Has no effect: the tables of each result are tracked in memory.";
        cache_safe_memqcache_table_list: Vec<String> = patterns(',').was(&["white_memqcache_table_list"]), Reload,
            "Tables and views whose results are always cached (regular expressions).";
        cache_unsafe_memqcache_table_list: Vec<String> = patterns(',').was(&["black_memqcache_table_list"]), Reload,
            "Tables and views whose results are never cached (regular expressions).";
        relcache_expire: Option<Duration> = seconds(0, 0, i64::MAX), Init,
            "Default of memqcache_expire. The schema cache needs no lifetime: it is checked every second.";
        relcache_size: i64 = int(256, 0, INT_MAX), Init,
            "Has no effect: the schema cache of a database has all its objects.";
        enable_shared_relcache: bool = switch(true), Init,
            "Has no effect: all workers share the schema caches.";
        relcache_query_target: RelcacheQueryTarget = words("primary", RelcacheQueryTarget::WORDS), Reload,
            "Has no effect: catalogs are read from the primary, or from a standby while that fails.";
    }
    Adaptive {
        ai_load_balancing: bool =
            switch(false).was(&["enable_ai_load_balance", "enable_ai_load_balancing"]), Reload,
            "Same as load_balance_algorithm = adaptive (pgbalancer only).";
        ai_learning_rate: f64 = float(0.01, 0.001, 0.1), Reload,
            "Weight of new measurements; the time constant is 0.1 s divided by it (pgbalancer only).";
        ai_exploration_rate: f64 = float(0.1, 0.01, 0.5), Reload,
            "Maximum share of choices that may probe nodes without recent measurements (pgbalancer only).";
        ai_health_weight: f64 = float(0.4, 0.0, 1.0), Reload,
            "Weight of errors in the score of a node (pgbalancer only).";
        ai_response_time_weight: f64 = float(0.3, 0.0, 1.0), Reload,
            "Weight of the response time in the score of a node (pgbalancer only).";
        ai_load_weight: f64 = float(0.3, 0.0, 1.0), Reload,
            "Weight of the load in the score of a node (pgbalancer only).";
        ai_cache_placement: CachePlacement = words("on", CachePlacement::WORDS), Reload,
            "Sends reads of the same data to the same node if the servers wait for their disks (pgbalancer only).";
        ai_state_file: String = text(""), Init,
            "File that keeps the measurements; '' means pgbalancer_learned.PORT in work_dir (pgbalancer only).";
    }
    Rest {
        rest_api_enabled: bool = switch(false).was(&["enable_rest_api"]).recommended("on"), Init,
            "Enables the REST API (pgbalancer only).";
        rest_api_listen_addresses: Vec<String> = list("localhost", ',').was(&["rest_api_hostname"]), Init,
            "TCP/IP addresses to listen on for the REST API; '*' means all (pgbalancer only).";
        rest_api_port: i64 = int(8080, 1, 65535), Init,
            "Port of the REST API (pgbalancer only).";
        rest_api_ssl: bool = switch(false), Reload,
            "Uses HTTPS on rest_api_port, with ssl_cert and ssl_key (pgbalancer only).";
        rest_api_trust_local: bool = switch(true).recommended("off"), Reload,
            "Makes all local clients operators, if no secret or file of users is set (pgbalancer only).";
        rest_api_jwt_enabled: bool = switch(false), Reload,
            "Requires a JSON Web Token (pgbalancer only).";
        rest_api_jwt_secret: String =
            text("").hidden().was(&["rest_api_secret", "rest_api_secret_key"]), Reload,
            "Key that signs tokens, at least 32 bytes; a change invalidates them (pgbalancer only).";
        rest_api_jwt_expiry: Duration = seconds(3600, 1, INT_MAX).was(&["rest_api_token_expiry"]), Reload,
            "Lifetime of a token (pgbalancer only).";
        rest_api_auth_file: String = text(""), Reload,
            "File with name:role:verifier lines; '' uses pcp.conf, all as operators (pgbalancer only).";
        rest_api_metrics_token: String = text("").hidden(), Reload,
            "Token for /metrics that does not expire, at least 32 bytes (pgbalancer only).";
        rest_api_server_token: String = text("").hidden(), Reload,
            "Token for rejoin, at least 32 bytes; other hosts then need one for /metrics (pgbalancer only).";
        rest_api_allowed_hosts: Vec<String> = list("", ','), Reload,
            "Allowed host names in requests, besides localhost and addresses (pgbalancer only).";
        rest_api_exporter_metrics: bool = switch(false), Reload,
            "Adds the metrics of pgpool2_exporter and pgbouncer_exporter (pgbalancer only).";
    }
    Mqtt {
        mqtt_enabled: bool = switch(false).was(&["enable_mqtt"]), Init,
            "Publishes events over MQTT (pgbalancer only).";
        mqtt_broker: String = checked("localhost", mqtt_broker).was(&["mqtt_broker_address"]), Reload,
            "Host name of the broker, or mqtt://host:port; mqtts:// uses TLS (pgbalancer only).";
        mqtt_port: i64 = int(1883, 1, 65535).was(&["mqtt_broker_port"]), Reload,
            "Port of the broker (pgbalancer only).";
        mqtt_version: MqttVersion = words("3.1.1", MqttVersion::WORDS), Reload,
            "MQTT protocol version (pgbalancer only).";
        mqtt_client_id: String = checked(DEFAULT_CLIENT_ID, mqtt_client_id), Reload,
            "Unique client identifier; the default gets host name and port appended (pgbalancer only).";
        mqtt_topic_prefix: String = checked("pgbalancer", mqtt_prefix), Reload,
            "Prefix of all topics (pgbalancer only).";
        mqtt_topics: String = checked("", check_topics), Reload,
            "Other names for topics, as in 'health:checks, events/lag:alerts' (pgbalancer only).";
        mqtt_username: String = text(""), Reload,
            "User name at the broker; '' logs in without one (pgbalancer only).";
        mqtt_password: String = text("").hidden(), Reload,
            "Password of mqtt_username (pgbalancer only).";
        mqtt_tls: bool = switch(false), Reload,
            "Uses TLS for the connection to the broker (pgbalancer only).";
        mqtt_tls_ca_file: String = text(""), Reload,
            "File with CA certificates for the broker; '' uses the system's (pgbalancer only).";
        mqtt_tls_cert_file: String = text(""), Reload,
            "File with the client certificate for the broker (pgbalancer only).";
        mqtt_tls_key_file: String = text(""), Reload,
            "File with the private key of mqtt_tls_cert_file (pgbalancer only).";
        mqtt_queue_size: i64 = int(10_000, 100, 1_000_000), Reload,
            "Maximum number of queued messages; the oldest are dropped first (pgbalancer only).";
        mqtt_publish_node_status: bool = switch(true), Reload,
            "Publishes status and role of the nodes (pgbalancer only).";
        mqtt_publish_failover: bool = switch(true), Reload,
            "Publishes failovers (pgbalancer only).";
        mqtt_publish_health_check: bool = switch(true), Reload,
            "Publishes results of health checks (pgbalancer only).";
        mqtt_publish_statistics: bool = switch(true).was(&["mqtt_publish_connection"]), Reload,
            "Publishes the numbers of clients and statements (pgbalancer only).";
        mqtt_publish_interval: Option<Duration> = seconds(30, 0, INT_MAX), Reload,
            "Interval between statistics events; 0 disables them (pgbalancer only).";
        mqtt_qos: i64 = int(0, 0, 2), Reload,
            "Quality of service: 0 at most once, 1 at least once, 2 exactly once (pgbalancer only).";
    }
    Developer {
        debug_batches: bool = switch(false), Reload,
            "For tests: batches and prepares reads without measuring their times (pgbalancer only).";
    }
}

/// Returns the parameters of a group.
pub(crate) fn of_group(group: Group) -> impl Iterator<Item = &'static Param> {
    PARAMETERS.iter().filter(move |param| param.group == group)
}

/// Finds a parameter by name, ignoring case.
pub fn find(name: &str) -> Option<&'static Param> {
    PARAMETERS.iter().find(|param| param.name.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn table_rows_are_consistent() {
        let config = Config::default();
        let mut names = HashSet::new();
        for param in PARAMETERS {
            assert_eq!((param.field)(&config).get(None), param.spec.kind.default_value(), "{}", param.name);
            assert!(names.insert(param.name.to_owned()), "{} twice", param.name);
            for old in param.spec.old_names {
                assert!(names.insert((*old).to_owned()), "{old} twice");
            }
            assert!(param.description.ends_with('.') && param.description.len() <= 100, "{}", param.name);
            let numbered = param.name.ends_with(|c: char| c.is_ascii_digit());
            assert!(!numbered, "{} looks like the name of a node's value", param.name);
            let shown = param.spec.kind.format_plain(&param.spec.kind.default_value());
            assert_eq!(param.spec.kind.parse(&shown), Ok(param.spec.kind.default_value()), "{}", param.name);
        }
    }

    #[test]
    fn rows_of_a_group_are_adjacent() {
        let mut seen = Vec::new();
        for param in PARAMETERS {
            if seen.last() != Some(&param.group) {
                assert!(!seen.contains(&param.group), "{:?} comes twice", param.group);
                seen.push(param.group);
            }
        }
    }
}
