//! Start of the program: creates everything that must exist before the first fork.

use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::clusters::{self, Membership};
use super::event_loop::Supervisor;
use super::log_collector::Collector;
use super::nodes::{self, Nodes};
use super::pidfile::{PidFile, PidFileState};
use super::process_table::{ProcessTable, Role};
use super::reload::log_password_notes;
use super::upgrade::{InheritedFds, Program, SharedMemory};
use super::{listen, scram_salts, status_file};
use admin::ipc::child_context::{AccessConfig, Files};
use auth::login_link::LoginLink;
use auth::{hba, pool_key, pool_passwd, rest_users, scram, server_password};
use base::log;
use base::net::inbox::Inboxes;
use base::sys::file::create_private_file;
use base::sys::notify::Notifier;
use base::sys::user_file::SearchedFile;
use base::sys::{clock, command_user, limits, process, random, signals, state_file};
use base::tls::{TicketKeys, TlsError};
use base::types::{NodeId, exit};
use routing::catalog::store;
use routing::route::adaptive::Model;
use state::config::{self, Config, MemqcacheMethod, Profile, WorkFile};
use state::shm::{NodeStatus, ProcessKind, ProcessRegion, Sizes, StatusReason};

/// Configuration files that the program has written from other files, which may change.
pub trait DerivedFiles: std::fmt::Debug + Send + Sync {
    /// Writes them again if their sources have changed. Returns true if a reload must follow.
    ///
    /// # Errors
    /// The text for the log, once for each change.
    fn update(&self) -> Result<bool, String>;
}

/// Options of a start.
#[derive(Clone, Debug)]
pub struct Launch {
    /// The configuration file, absolute.
    pub config_path: PathBuf,
    /// pool_hba.conf. Whether its fallback counts depends on the configuration, so read it through [`files`].
    pub hba: SearchedFile,
    /// pcp.conf, likewise.
    pub pcp: SearchedFile,
    /// Key file for encrypted passwords, if not the default one.
    pub key_path: Option<PathBuf>,
    /// Stay in the foreground (`-n`).
    pub foreground: bool,
    /// SIGTERM drains the sessions, since managers of containers wait only for a short time (`--container`).
    pub is_container: bool,
    /// Log from DEBUG1 on (`-d`).
    pub debug: bool,
    /// Forget which nodes were down (`-D`).
    pub discard_status: bool,
    /// Executable to start for an upgrade.
    pub program: Program,
    /// Printed to standard output when clients can connect.
    pub greeting: String,
    /// The link in the greeting, for `pgbalancer URL` at a terminal.
    pub login_link: Option<LoginLink>,
    /// Set for `pgbalancer URL` or a container with a password in a file.
    pub derived_files: Option<std::sync::Arc<dyn DerivedFiles>>,
    /// Nodes that have not answered at an unattended start from a URL. They are detached until they pass the checks.
    pub unseen_nodes: Vec<NodeId>,
    /// The hangup of the terminal ends the program, instead of causing a reload.
    pub ends_with_terminal: bool,
    /// Notifies systemd.
    pub notifier: Notifier,
}

impl Launch {
    /// Returns the path of a file or directory that may be relative to the working directory, which is `/` for
    /// a daemon.
    pub(crate) fn working_path(&self, path: impl AsRef<Path>) -> PathBuf {
        let working_directory = if self.foreground { std::env::current_dir().ok() } else { None };
        working_directory.unwrap_or_else(|| PathBuf::from("/")).join(path)
    }

    /// Command line for the new program in an upgrade. Without `-D`, because it must keep the node states.
    pub(super) fn arguments(&self) -> Vec<OsString> {
        // The new program searches for a fallback itself. As an option, that path would hide a file that is created later.
        let own =
            [("-a", &self.hba), ("-F", &self.pcp)].into_iter().filter(|(_, file)| !file.uses_fallback());
        let files = std::iter::once(("-f", self.config_path.as_path()))
            .chain(own.map(|(option, file)| (option, file.path())))
            .chain(self.key_path.as_deref().map(|path| ("-k", path)));
        let mut words: Vec<OsString> =
            files.flat_map(|(option, path)| [option.into(), path.into()]).collect();
        if self.foreground {
            words.push("-n".into());
        }
        if self.debug {
            words.push("-d".into());
        }
        words
    }
}

/// Reason and exit code of a failed start.
struct Failure {
    text: String,
    exit: u8,
}

/// Starts the children of these roles and runs until shutdown. Returns the exit code.
pub fn start(launch: &Launch, roles: &'static [Role]) -> u8 {
    command_user::exempt_service();
    let mut inheritance = None;
    match prepare(launch, roles, &mut inheritance) {
        Ok(supervisor) => {
            clusters::note_start(None);
            supervisor.run()
        }
        Err(failure) => {
            base::log!(Fatal, "{}", failure.text);
            if let Some(inheritance) = &inheritance {
                inheritance.refuse(&failure.text);
            } else {
                clusters::note_start(Some(&failure.text));
            }
            failure.exit
        }
    }
}

/// Environment variable that leaves core dumps and debuggers enabled, for debugging.
const DUMPABLE_VARIABLE: &str = "PGBALANCER_DUMPABLE";

fn prepare(
    launch: &Launch,
    roles: &'static [Role],
    inheritance: &mut Option<InheritedFds>,
) -> Result<Supervisor, Failure> {
    if std::env::var_os(DUMPABLE_VARIABLE).is_none() {
        // Passwords and keys will be in memory.
        process::set_undumpable().map_err(|error| fatal("could not protect the process memory", error))?;
    }
    *inheritance = InheritedFds::take().map_err(|error| fatal("could not take over", error))?;
    let membership = Membership::inherit().map_err(|error| fatal("could not join the service", error))?;
    let config = load(launch)?;
    let mut pid_file = PidFile::new(&config.pid_file_name, &launch.config_path);
    let has_stale_pid_file = inheritance.is_none() && check_pid_file(&pid_file)?;
    // A shutdown removes the file, except that of a further cluster.
    let follows_crash = has_stale_pid_file && !config.is_further_cluster();
    let membership = prepare_directories(&config, membership)?;
    prepare_stored_files(launch, &config, inheritance.is_some())?;
    log_panics();
    let mut collector =
        Collector::open(&config).map_err(|error| fatal("could not create the log pipe", error))?;
    if let Err(error) = limits::raise_open_files() {
        base::log!(Warning, "could not raise the limit of open files: {error}");
    }
    let files = files(launch, &config);
    create_pool_passwd(&files);
    for text in missing_file_warnings(&files, &config) {
        base::log!(Warning, "{}", text);
    }
    let (access_config, ticket_keys) = load_access_config(&files, &config)
        .map_err(|error| Failure { text: error.to_string(), exit: exit::FATAL })?;
    // Before the fork: all workers must send the same mock salt for a user, or it shows which users do not
    // exist.
    let (secret, unsaved_secret) =
        scram_salts::secret(&launch.working_path(config.work_file(WorkFile::Salts)));
    scram::set_mock_secret(secret);
    let saved = status_file::load(
        &launch.working_path(config.work_file(WorkFile::Status)),
        launch.discard_status,
        &config,
    );
    let (segment, memory) = SharedMemory::create(sizes(&config))
        .map_err(|error| fatal("could not create the shared memory segment", error))?;
    server_password::share_results(segment);
    base::log!(Log, "allocating shared memory segment of size: {}", segment.bytes());
    Nodes { segment: &segment, config: &config }.set_initial_states(&saved, clock::unix_seconds());
    for id in &launch.unseen_nodes {
        segment.nodes.set_status(*id, NodeStatus::Down, StatusReason::Unseen, clock::unix_seconds());
    }
    if config.has_channel() {
        segment.peers.expect_members();
    }
    if config.has_channel() || config.cluster.is_some() {
        segment.sessions.randomize_numbers();
    }
    let listen::Sockets { listeners, skipped } =
        listen::open(&config, inheritance.as_mut().map(|inheritance| &mut inheritance.listeners))
            .map_err(|error| Failure { text: error.to_string(), exit: exit::FATAL })?;
    // In an upgrade the new program is detached already, and writes the pid file when it serves clients.
    if inheritance.is_none() {
        detach(launch, &mut pid_file).inspect_err(|_| listen::remove_files(&listeners))?;
    }
    match &mut collector {
        Some(collector) => {
            collector.redirect(&config).map_err(|error| fatal("could not redirect the log", error))?;
        }
        None => log::to_stderr(),
    }
    count_panics(segment.processes, segment.processes.note_supervisor(process::own_id()));
    if follows_crash {
        segment.processes.note_recovery(clock::unix_seconds());
    }
    log_password_notes(&files);
    log_missing_logins(launch, &files, &config);
    // Before the first fork, so that no signal to a new child is lost.
    signals::block().map_err(|error| fatal("could not block signals", error))?;
    let processes = ProcessTable::new(roles, &config, Instant::now());
    let mut supervisor = Supervisor::new(config, launch, files, segment, listeners, pid_file, processes)
        .map_err(|error| fatal("could not create a socket", error))?;
    supervisor.restore_state(inheritance).map_err(|error| fatal("could not restore the state", error))?;
    supervisor.clusters.membership = membership;
    supervisor.shared_memory = memory;
    supervisor.skipped_addresses = skipped;
    supervisor.collector = collector;
    supervisor.ticket_keys = ticket_keys;
    supervisor.access_config = access_config;
    if let Some(update) = unsaved_secret {
        supervisor.file_writer.replace(update);
    }
    supervisor.note_skipped_addresses();
    supervisor.publish_certificates(&[]);
    supervisor.publish_files_state(false, 0);
    Ok(supervisor)
}

/// Refuses state files that this version must not use, and converts those of earlier versions.
fn prepare_stored_files(launch: &Launch, config: &Config, is_upgrade: bool) -> Result<(), Failure> {
    if let Some(problem) = super::stored_files::find_problems(launch, config).first() {
        return Err(Failure { text: problem.to_string(), exit: exit::FATAL });
    }
    // In an upgrade, the files still belong to the old program.
    if !is_upgrade {
        state::earlier_versions::convert_work_dir(&launch.working_path(&config.work_dir));
    }
    Ok(())
}

/// Creates the directories that a service with several clusters needs. Returns the membership in that service.
fn prepare_directories(
    config: &Config,
    inherited: Option<Membership>,
) -> Result<Option<Membership>, Failure> {
    let failure =
        |directory: &Path, error| fatal(&format!("could not create {}", directory.display()), error);
    if config.is_further_cluster() {
        let directory = Path::new(&config.work_dir);
        create_work_dir(directory).map_err(|error| failure(directory, error))?;
    }
    if inherited.is_some() || !config.has_gateway() {
        return Ok(inherited);
    }
    Membership::create(config).map(Some).map_err(|error| failure(&config.inbox_directory(), error))
}

/// Creates `clusters/NAME` in the main `work_dir`. That may be /tmp, where any user could have prepared them with forged state.
fn create_work_dir(directory: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let main = fs::metadata(directory.ancestors().nth(2).unwrap_or(directory))?;
    for path in directory.ancestors().take(2) {
        if !state_file::is_trusted_owner(fs::symlink_metadata(path)?.uid(), &main) {
            return Err(io::Error::other(format!("{} belongs to another user", path.display())));
        }
    }
    Ok(())
}

/// Logs how to add a login for clients and for the REST API, if they have none.
fn log_missing_logins(launch: &Launch, files: &Files, config: &Config) {
    if let Some(path) = &files.pool_passwd
        && pool_passwd::load(Some(path), &files.key).0.leaves_local_logins_to_servers(config)
    {
        base::log!(
            Log,
            "no login is configured for clients: the servers check MD5 and SCRAM passwords of local clients only; \
             for other hosts, add each user with: pg_enc -m -p -f {} -u USER",
            launch.config_path.display()
        );
    }
    if config.rest_api_enabled
        && let Some(advice) = rest_users::advice_without_users(config, files.pcp.path())
    {
        base::log!(Log, "no login is configured for the REST API; {advice}");
    }
}

/// Creates a missing pool_passwd, as pgpool-II does: scripts add users to an existing file.
fn create_pool_passwd(files: &Files) {
    let Some(path) = files.pool_passwd.as_ref().filter(|path| !path.exists()) else { return };
    match create_private_file(path) {
        Ok(()) => base::log!(Log, "created an empty pool_passwd file {}", path.display()),
        Err(error) => base::log!(Log, "could not create pool_passwd file {}: {}", path.display(), error),
    }
}

/// Returns warnings about missing files with rules or users, and about the files that are used in their place.
fn missing_file_warnings(files: &Files, config: &Config) -> Vec<String> {
    let replaced = [&files.hba, &files.pcp].into_iter().filter(|file| file.uses_fallback()).map(|file| {
        format!(
            "file {} does not exist, so {} is used instead",
            file.own_path().display(),
            file.path().display()
        )
    });
    let pcp = files.pcp.path();
    let without_users = (config.has_pcp() && !pcp.exists())
        .then(|| format!("file {} does not exist, so no PCP client can log in", pcp.display()));
    replaced.chain(without_users).collect()
}

/// Why the files and settings that control the access of clients cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AccessConfigError {
    /// `unix_socket_group` names no group.
    #[error("{0}")]
    SocketGroup(String),
    /// pool_hba.conf cannot be read, or has an invalid line.
    #[error("{0}")]
    Hba(String),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Checks the files that the configuration names, as a start does. Returns warnings.
///
/// # Errors
/// The first problem.
pub fn check(launch: &Launch, config: &Config) -> Result<Vec<String>, AccessConfigError> {
    let files = files(launch, config);
    load_access_config(&files, config)?;
    Ok(missing_file_warnings(&files, config))
}

/// Loads pool_hba.conf and the TLS files.
fn load_access_config(
    files: &Files,
    config: &Config,
) -> Result<(AccessConfig, TicketKeys), AccessConfigError> {
    listen::check_group(config).map_err(|error| AccessConfigError::SocketGroup(error.to_string()))?;
    let rules = config
        .enable_pool_hba
        .then(|| hba::load(files.hba.path()))
        .transpose()
        .map_err(AccessConfigError::Hba)?;
    let ticket_keys = TicketKeys::new(&mut random::fill);
    let secure = config.tls_contexts(&ticket_keys)?;
    Ok((AccessConfig { rules, tls: secure }, ticket_keys))
}

fn load(launch: &Launch) -> Result<Config, Failure> {
    let loaded = config::load(&launch.config_path).map_err(|rejected| {
        rejected.log(log::Level::Error);
        let mut text = format!("configuration file {} contains errors", launch.config_path.display());
        if Inboxes::get().is_some() {
            // Reports of the service show only this text.
            text = format!("{text}: {}", rejected.summary());
        }
        Failure { text, exit: exit::FATAL }
    })?;
    log::configure(state::config::log_settings(&loaded.config, launch.debug));
    loaded.notes.iter().for_each(|note| base::log!(Warning, "{note}"));
    Ok(loaded.config)
}

/// Fails if the service of this pid file is running. Returns true if an earlier run has left the file behind.
fn check_pid_file(pid_file: &PidFile) -> Result<bool, Failure> {
    match pid_file.check() {
        PidFileState::Nothing => Ok(false),
        PidFileState::Unreadable | PidFileState::Stale(_) => {
            // Printed to standard error whatever log_min_messages is, as pgpool-II does.
            eprintln!(
                "NOTICE:  pid file {} names no running process of this service; starting anyway",
                pid_file.path().display()
            );
            Ok(true)
        }
        PidFileState::Running(pid) => {
            let program = base::identity::program();
            let text =
                format!("pid file {} found. is another {program}({pid}) running?", pid_file.path().display());
            Err(Failure { text, exit: exit::USAGE })
        }
    }
}

fn detach(launch: &Launch, pid_file: &mut PidFile) -> Result<(), Failure> {
    let action = format!("could not write {}", pid_file.path().display());
    let written = if launch.foreground {
        pid_file.write()
    } else {
        pid_file.write_as_daemon(|error| {
            let failure = fatal(&action, error);
            base::log!(Fatal, "{}", failure.text);
            failure.exit
        })
    };
    written.map_err(|error| fatal(&action, error))
}

/// Returns the paths of the other configuration files.
pub fn files(launch: &Launch, config: &Config) -> Files {
    let directory = launch.config_path.parent().unwrap_or(Path::new("/"));
    // Another directory may have the forgotten rules and users of an earlier installation. Only a site that comes from pgpool-II
    // can rely on them.
    let search = |file: &SearchedFile| match config.profile {
        Profile::Recommended => file.own_path().to_owned().into(),
        Profile::Pgpool => file.clone(),
    };
    Files {
        hba: search(&launch.hba),
        pcp: search(&launch.pcp),
        key: launch.key_path.clone().unwrap_or_else(key_path),
        work_dir: launch.working_path(&config.work_dir),
        pool_passwd: (!config.pool_passwd.is_empty()).then(|| directory.join(&config.pool_passwd)),
    }
}

/// Default key file as an absolute path, because a daemon changes its directory.
fn key_path() -> PathBuf {
    let path = pool_key::default_path();
    std::path::absolute(&path).unwrap_or(path)
}

fn sizes(config: &Config) -> Sizes {
    let count = |number: i64| usize::try_from(number).unwrap_or(1).max(1);
    let sessions_per_worker = count(config.sessions_per_child);
    let workers = count(config.num_init_children);
    let nodes = nodes::capacity(config);
    let keeps = |method| config.memory_cache_enabled && config.memqcache_method == method;
    let keeps_results = keeps(MemqcacheMethod::Shmem);
    Sizes {
        workers,
        sessions_per_worker,
        abandoned_per_worker: sessions_per_worker.clamp(4, 64),
        surplus_per_worker: if config.reserved_connections > 0 { 64 } else { 0 },
        pools_per_worker: count(config.max_pool).saturating_mul(sessions_per_worker),
        nodes,
        tables: count(config.track_table_mutation_table_size),
        statements: usize::try_from(config.max_tracked_statements).unwrap_or(0),
        catalog_entries: store::MAX_DATABASES,
        catalog_words: store::SCHEMA_CACHE_WORDS
            .min(usize::try_from(config.memory_for_schema_caches() / 8).unwrap_or(usize::MAX)),
        adaptive_words: Model::words_needed(workers, nodes),
        result_slots: if keeps_results { count(config.memqcache_max_num_cache) } else { 0 },
        result_words: if keeps_results { count(config.memqcache_total_size / 8) } else { 0 },
        results_in_memcached: keeps(MemqcacheMethod::Memcached),
    }
}

/// Writes panics to the log, because standard error may not be visible.
fn log_panics() {
    std::panic::set_hook(Box::new(|panic| base::log!(Panic, "{panic}")));
}

/// As [`log_panics`], and counts them for this kind of process. The hook also sees the panics that are caught.
pub(super) fn count_panics(processes: ProcessRegion, kind: ProcessKind) {
    std::panic::set_hook(Box::new(move |panic| {
        processes.count_panic(kind);
        base::log!(Panic, "{panic}");
    }));
}

fn fatal(what: &str, error: impl std::fmt::Display) -> Failure {
    Failure { text: format!("{what}: {error}"), exit: exit::FATAL }
}

#[cfg(test)]
mod tests {
    use super::*;
    use state::shm::Segment;

    #[test]
    fn caught_panic_of_a_child_is_counted() {
        let processes = Segment::create(Sizes::default()).unwrap().processes;
        let kind = processes.kind("gateway");
        let child = process::fork(|| {
            count_panics(processes, kind);
            let caught: std::thread::Result<()> = std::panic::catch_unwind(|| panic!("on purpose"));
            i32::from(caught.is_ok())
        });
        process::wait_for(child.unwrap());
        assert_eq!(processes.groups()[0].panics, 1);
    }
}
