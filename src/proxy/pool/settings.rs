//! The part of the configuration that the pool needs. It is replaced as a whole at a reload.

use std::time::{Duration, Instant, UNIX_EPOCH};

use super::Key;
use super::waiting::{MIN_CONCURRENCY, cycle_start};
use auth::server_password::PasswordRequest;
use base::sys::host;
use base::types::NodeId;
use state::config::{Budget, Config, KerberosLogin, PasswordCommand, PoolSizes, RequireAuth};

/// Used if `connect_timeout` is 0, which means no timeout: one day is long enough for that.
const NO_CONNECT_TIMEOUT: Duration = Duration::from_secs(86_400);

/// A busy worker learns of a finished handshake only in the next turn of its event loop. That delay must not count against the
/// server.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// Address of a node.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeAddress {
    pub node: NodeId,
    pub host: String,
    pub port: u16,
    /// If the server runs on this host: the processors of the host divided by the number of workers, and at least 1.
    pub processors: Option<usize>,
    /// For the TCP handshake.
    pub connect_timeout: Duration,
    /// For the name lookup before the TCP handshake, and for TLS and the login after the handshake.
    pub login_timeout: Duration,
    /// `backend_password_command`, which prints the passwords of some users.
    pub password_command: Option<PasswordCommand>,
    /// For a server that asks for a Kerberos ticket.
    pub kerberos: Option<KerberosLogin>,
    /// Authentication methods that the server may ask for.
    pub require_auth: RequireAuth,
    /// `backend_options`.
    pub options: String,
    /// The user and the database of each connection that the checks keep to the node.
    pub check_logins: Vec<(String, String)>,
}

/// Pool settings from pgpool.conf.
pub struct Settings {
    pub node_addresses: Vec<NodeAddress>,
    pub connection_cache: bool,
    /// Maximum connections per node, in use and idle together.
    pub max_per_node: usize,
    /// Statements of `reset_query_list`.
    pub reset_queries: Vec<String>,
    /// Logs the reset queries, too.
    pub log_per_node_statement: bool,
    /// Sessions release connections before they end (`pool_mode`).
    pub transaction_pooling: bool,
    /// Short statements that a shared pool (a worker's sessions with the same user, database and settings) runs on a node at the
    /// same time; 0: no limit.
    pub concurrency: usize,
    /// If the concurrency limit is found by experiment: the start of one of the cycles in which a higher limit is tried
    /// (`waiting/concurrency.rs`). `None`: the limit is fixed.
    pub cycle_origin: Option<Instant>,
    /// Number of reads of different sessions that may be sent to a server together; 1: each is sent alone.
    pub read_batch_size: usize,
    /// pgbalancer's own connection limits.
    pub budget: Budget,
}

impl Settings {
    /// Reads the pool settings from a configuration.
    pub fn from_config(config: &Config) -> Settings {
        let workers = usize::try_from(config.num_init_children).unwrap_or(1).max(1);
        let processors = (host::processors() / workers).max(1);
        let sites = config.backends().into_iter().map(|backend| NodeAddress {
            node: backend.id,
            processors: host::is_own_address(&backend.hostname).then_some(processors),
            host: backend.hostname,
            port: backend.port,
            connect_timeout: config
                .connect_timeout
                .get(backend.id)
                .map_or(NO_CONNECT_TIMEOUT, |it| it.max(MIN_CONNECT_TIMEOUT)),
            login_timeout: config.login_timeout(backend.id).unwrap_or(NO_CONNECT_TIMEOUT),
            password_command: backend.password_command,
            kerberos: backend.kerberos,
            require_auth: backend.require_auth,
            options: backend.options,
            check_logins: config.kept_check_logins(backend.id),
        });
        Settings {
            node_addresses: sites.collect(),
            connection_cache: config.connection_cache,
            max_per_node: (config.max_pool.max(1) * config.sessions_per_child.max(1)) as usize,
            reset_queries: config.reset_query_list.clone(),
            log_per_node_statement: config.log_per_node_statement,
            transaction_pooling: config.shares_connections(),
            concurrency: usize::try_from(config.pool_concurrency).unwrap_or(MIN_CONCURRENCY),
            cycle_origin: (config.pool_concurrency < 0)
                .then(|| cycle_start(Instant::now(), UNIX_EPOCH.elapsed().unwrap_or_default())),
            read_batch_size: usize::try_from(config.read_batch_size).unwrap_or(1),
            budget: Budget::from_config(config),
        }
    }

    /// True if sessions with this key (user, database and startup options) release their connections between transactions.
    #[inline]
    pub fn shares(&self, key: &Key) -> bool {
        key.target.shares_connections.unwrap_or(self.transaction_pooling)
    }

    /// True if sessions with this key queue for a free connection at a limit. Other sessions are exempt from pgbalancer's
    /// own connection limits, and get the error of the server if it is full.
    pub(crate) fn has_queue(&self, key: &Key) -> bool {
        self.shares(key)
            || matches!(
                self.budget.sizes(&key.user, &key.database),
                PoolSizes { is_per_session: true, max: 1.., .. }
            )
    }

    /// True if `has_queue` holds for all keys.
    pub(crate) fn has_only_queues(&self) -> bool {
        let mut all = self.budget.all_sizes();
        all.all(|sizes| if sizes.is_per_session { sizes.max > 0 } else { self.transaction_pooling })
    }

    /// Returns the number of running short statements below which no concurrency limit can be reached.
    ///
    /// `need_processors`: the statement is also limited by the processors of the servers on this host.
    pub(super) fn fewest_places(&self, need_processors: bool) -> usize {
        let concurrency = if self.concurrency == 0 { usize::MAX } else { self.concurrency };
        if !need_processors {
            return concurrency;
        }
        let processors = self.node_addresses.iter().filter_map(|address| address.processors);
        processors.fold(concurrency, usize::min)
    }

    pub(super) fn node_address(&self, node: NodeId) -> Option<&NodeAddress> {
        self.node_addresses.iter().find(|address| address.node == node)
    }

    /// True if `reset_query_list` removes everything that a session may have left, so that a connection can go to a session
    /// with other settings.
    pub(crate) fn can_recycle(&self) -> bool {
        self.reset_queries.iter().any(|query| query.eq_ignore_ascii_case("discard all"))
    }

    /// Returns the call of `backend_password_command` that prints the password for this node and user, if one is configured.
    pub(super) fn password_request(&self, node: NodeId, key: &Key) -> Option<PasswordRequest> {
        let address = self.node_address(node)?;
        PasswordRequest::new(address.password_command.as_ref()?, &address.host, address.port, &key.user)
    }

    /// True if logins with this key use the output of `backend_password_command` instead of the session's password.
    pub(crate) fn has_password_command(&self, node: NodeId, key: &Key) -> bool {
        self.password_request(node, key).is_some()
    }
}
