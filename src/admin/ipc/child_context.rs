//! Data that a child process gets from the supervisor.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use zeroize::Zeroizing;

use super::message::ToSupervisor;
use auth::hba::Hba;
use auth::login_link::LoginLink;
use auth::pool_passwd::{self, PoolPasswd};
use base::net;
use base::sys::random;
pub use base::sys::socket::ListenerKind;
use base::sys::user_file::SearchedFile;
use base::tls::TicketKeys;
use routing::catalog::request::CatalogSocket;
use state::config::{self, Config, TlsContexts};
use state::shm::{HeartbeatSlot, Segment};

/// Time after which a child reads valid TLS files again that it could not load.
const CERTIFICATE_RETRY: Duration = Duration::from_secs(3);

/// Everything that the `run` function of a role gets.
pub struct ChildContext {
    /// Index within its role, from 0: for a worker its row in the segment.
    pub index: usize,
    /// The configuration in force.
    pub config: Config,
    /// Path of the configuration file.
    pub config_path: PathBuf,
    /// Shared memory segment.
    pub segment: Segment,
    /// Takes the heartbeats of this process.
    pub heartbeat_slot: HeartbeatSlot,
    /// Listening sockets of the role, non-blocking; empty for roles without any.
    pub listeners: Vec<Listener>,
    /// Connection to the supervisor.
    pub supervisor: ToSupervisor,
    /// Sends requests to the catalog process; in that process, receives them.
    pub catalog: CatalogSocket,
    /// For the server connections that move between workers; `None` in other processes, and if none can move.
    pub mailbox: Option<net::Mailbox>,
    /// Other configuration files.
    pub files: Files,
    /// Input of the log collector; `None` in other processes.
    pub log_source: Option<LogSource>,
    /// File in memory that keeps the history through crashes and upgrades; only for the REST process.
    pub history: Option<File>,
    /// Signs tokens if the configuration has no secret.
    pub token_seed: TokenSeed,
    /// Logs in to the dashboard once.
    pub login_link: Option<LoginLink>,
    /// Keys for TLS session tickets.
    pub ticket_keys: TicketKeys,
    /// Rules of pool_hba.conf and TLS contexts.
    pub access_config: AccessConfig,
    pub debug: bool,
}

/// Rules of pool_hba.conf and TLS contexts, as last loaded without an error.
///
/// Loaded before the fork, so that a restarted process does not depend on files that have been broken since.
#[derive(Clone, Default)]
pub struct AccessConfig {
    /// Rules of pool_hba.conf; `None` without `enable_pool_hba`.
    pub rules: Option<Hba>,
    /// TLS contexts.
    pub tls: TlsContexts,
}

/// Random bytes, different in each run of the program.
#[derive(Clone)]
pub struct TokenSeed(Zeroizing<[u8; 32]>);

impl TokenSeed {
    pub fn random() -> TokenSeed {
        let mut bytes = Zeroizing::new([0; 32]);
        random::fill(&mut *bytes);
        TokenSeed(bytes)
    }

    /// The bytes.
    pub fn bytes(&self) -> &[u8] {
        &*self.0
    }
}

/// Input of the log collector.
pub struct LogSource {
    /// Read end of the log pipe.
    pub pipe: OwnedFd,
    /// Number of records dropped because the pipe was full.
    pub lost: &'static AtomicU64,
}

/// Configuration files besides pgbalancer.conf.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// pool_hba.conf.
    pub hba: SearchedFile,
    /// pool_passwd, unless `pool_passwd = ''`.
    pub pool_passwd: Option<PathBuf>,
    /// pcp.conf.
    pub pcp: SearchedFile,
    /// Key of encrypted passwords; the file may be missing.
    pub key: PathBuf,
    /// `work_dir` as an absolute path.
    pub work_dir: PathBuf,
}

/// A listening socket, shared by all processes of a role.
pub struct Listener {
    /// The socket.
    pub fd: OwnedFd,
    /// Address or file that it listens on.
    pub kind: ListenerKind,
    /// Its purpose.
    pub purpose: ListenerPurpose,
}

/// Purpose of a listening socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerPurpose {
    /// PostgreSQL clients.
    Clients,
    /// PostgreSQL clients of several clusters. The gateway passes them to the `Clients` of their cluster.
    Gateway,
    /// PCP tools.
    Pcp,
    /// REST API.
    Rest,
}

impl From<Listener> for net::Listener {
    fn from(listener: Listener) -> net::Listener {
        listener.fd.into()
    }
}

impl ChildContext {
    /// Reads pool_passwd.
    pub fn load_passwords(&self) -> PoolPasswd {
        let files = &self.files;
        // The supervisor logs the errors in it.
        pool_passwd::load(files.pool_passwd.as_deref(), &files.key).0
    }

    /// Reloads the configuration after SIGHUP, including the log settings.
    ///
    /// The supervisor reads the same file and reports its errors.
    pub fn reload(&mut self) {
        base::log!(Debug1, "reloading config file");
        self.config.follow_main_table();
        if let Ok(reloaded) = config::reload(&self.config, &self.config_path) {
            self.config = reloaded.config;
            base::log::configure(state::config::log_settings(&self.config, self.debug));
        }
    }

    /// True if the supervisor has read other TLS files than this process, or if a failed read is due again.
    pub fn has_old_certificates(&self) -> bool {
        let tls = &self.access_config.tls;
        tls.stamp != self.segment.program.config_files().tls_stamp
            || tls.retry_at.is_some_and(|at| at <= Instant::now())
    }

    /// Reads the TLS files into `access_config`. The supervisor reports invalid files.
    pub fn load_certificates(&mut self) {
        let tls = &mut self.access_config.tls;
        let files = self.segment.program.config_files();
        let is_retry = tls.retry_at.take().is_some();
        tls.stamp = files.tls_stamp;
        let errors = tls.load(&self.config, &self.ticket_keys);
        let Some(error) = errors.first() else { return };
        if files.is_tls_rejected {
            return;
        }
        // If the supervisor has accepted the files, the cause is in this process, such as a lack of descriptors.
        // No further renewal would come before the old certificate expires.
        tls.retry_at = Some(Instant::now() + CERTIFICATE_RETRY);
        if !is_retry {
            base::log!(Warning, "could not load the certificates in this process, trying again: {error}");
        }
    }
}
