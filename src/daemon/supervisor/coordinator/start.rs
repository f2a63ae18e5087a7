//! Start of the program: creates everything that must exist before the first fork.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;
use std::time::SystemTime;

use super::Supervisor;
use crate::supervisor::adaptive_state::AdaptiveState;
use crate::supervisor::announcements::Announcements;
use crate::supervisor::children::{Children, Collector, Role, count_panics};
use crate::supervisor::clusters::{self, Clusters, Membership};
use crate::supervisor::commands::{Commands, log_promoter};
use crate::supervisor::config_files::{self, ConfigFiles};
use crate::supervisor::failover::{self, Failover, Nodes};
use crate::supervisor::launch::Launch;
use crate::supervisor::pidfile::{PidFile, PidFileState};
use crate::supervisor::presence::Presence;
use crate::supervisor::settings::Settings;
use crate::supervisor::shutdown::Shutdown;
use crate::supervisor::upgrade::{Handover, InheritedFds, SharedMemory, Upgrade, check_connected_clients};
use crate::supervisor::work_dir::{self, WorkDir};
use crate::supervisor::{listen, preflight};
use admin::ipc::message::StopMode;
use auth::{scram, server_password};
use base::log;
use base::net::inbox::Inboxes;
use base::sys::notify::Notifier;
use base::sys::{clock, command_user, limits, process, signals, state_file};
use base::types::exit;
use routing::catalog::store;
use routing::route::adaptive::Model;
use state::config::{self, Config, MemqcacheMethod, WorkFile};
use state::shm::{EventKind, NodeKeys, NodeStatus, Segment, Sizes, StatusReason};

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
    let config_files = ConfigFiles::load(launch, &config)
        .map_err(|error| Failure { text: error.to_string(), exit: exit::FATAL })?;
    // Before the fork: all workers must send the same mock salt for a user, or it shows which users do not
    // exist.
    let (secret, unsaved_secret) =
        work_dir::load_salt_secret(&launch.working_path(config.work_file(WorkFile::Salts)));
    scram::set_mock_secret(secret);
    let (segment, memory) = create_segment(launch, &config)?;
    check_connected_clients(&config, segment).map_err(|text| Failure { text, exit: exit::FATAL })?;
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
    config_files.log_password_notes();
    config_files.log_missing_logins(launch, &config);
    // Before the first fork, so that no signal to a new child is lost.
    signals::block().map_err(|error| fatal("could not block signals", error))?;
    let children = Children::new(roles, &config, segment, collector)
        .map_err(|error| fatal("could not create a socket", error))?;
    let mut supervisor = Supervisor {
        launch: launch.clone(),
        segment,
        node_keys: NodeKeys::default(),
        signals: None,
        config_files,
        children,
        upgrade: Upgrade::new(segment, memory),
        presence: Presence::new(listeners, pid_file, launch.notifier.clone()),
        clusters: Clusters::new(membership),
        work_dir: WorkDir::default(),
        announcements: Announcements::new(segment, skipped),
        adaptive_state: AdaptiveState::new(&config, segment),
        failover: Failover::new(&config, segment),
        settings: Settings::new(segment),
        commands: Commands::default(),
        shutdown: Shutdown::new(segment),
        config,
    };
    supervisor.restore_state(inheritance).map_err(|error| fatal("could not restore the state", error))?;

    if let Some(update) = unsaved_secret {
        supervisor.work_dir.replace(update);
    }
    supervisor.announcements.note_skipped_addresses(&supervisor.upgrade);
    supervisor.config_files.publish_certificates(&[], &supervisor.config, &segment);
    config_files::publish_files_state(&segment, false, 0);
    Ok(supervisor)
}

/// Creates the shared memory, with the node states of the last run.
fn create_segment(launch: &Launch, config: &Config) -> Result<(Segment, Vec<SharedMemory>), Failure> {
    let saved = work_dir::load_status(
        &launch.working_path(config.work_file(WorkFile::Status)),
        launch.discard_status,
        config,
    );
    let (segment, memory) = SharedMemory::create(sizes(config))
        .map_err(|error| fatal("could not create the shared memory segment", error))?;
    server_password::share_results(segment);
    base::log!(Log, "allocating shared memory segment of size: {}", segment.bytes());
    Nodes { segment: &segment, config }.set_initial_states(&saved, SystemTime::now());
    for id in &launch.unseen_nodes {
        segment.nodes.set_status(*id, NodeStatus::Down, StatusReason::Unseen, clock::unix_seconds());
    }
    if config.has_channel() {
        segment.peers.expect_members();
    }
    if config.has_channel() || config.cluster.is_some() {
        segment.sessions.randomize_numbers();
    }
    Ok((segment, memory))
}

impl Supervisor {
    /// Continues the state of the old program, or else the state in the files. An error leaves the old program in service.
    fn restore_state(&mut self, inheritance: &mut Option<InheritedFds>) -> io::Result<()> {
        let state = self.upgrade.import_state(inheritance.is_some(), &self.config)?;
        let is_inherited = state.is_some();
        let Handover { settings, overrides, events, history, node_addresses, grants_takeover } =
            state.unwrap_or_default();
        self.children.restore_history(history.as_bytes())?;
        let events = if is_inherited {
            events
        } else {
            work_dir::load_events(&self.config_files.paths().work_dir, &self.config)
        };
        self.announcements.restore(events);
        self.restore_settings(is_inherited.then_some(settings));
        self.end_replaced_settings(Settings::outdated_overrides(overrides, &self.config));
        // Only now, because the old program must stay unchanged if this one fails to start.
        if let Some(inheritance) = inheritance.take() {
            self.upgrade.set_predecessor(inheritance, node_addresses, grants_takeover, &self.config);
        }
        Ok(())
    }

    /// Logs the start message once the node states are known, because scripts connect when they see it.
    pub(super) fn complete_start(&mut self) {
        let is_stopping = self.shutdown.has_begun();
        let nodes = Nodes { segment: &self.segment, config: &self.config };
        let has_asked = self.upgrade.has_asked_for_takeover();
        let has_ended = self.presence.end_start(
            || is_stopping || has_asked || self.config.is_only_gateway() || nodes.are_known(),
            || is_stopping || self.upgrade.ask_for_takeover(),
        );
        if !has_ended || is_stopping {
            return;
        }
        if let Err(text) = self.take_over() {
            base::log!(Fatal, "{text}");
            return self.stop(StopMode::Fast, exit::FATAL);
        }
        self.write_status_file();
        let product = base::identity::product();
        let version = base::identity::version();
        base::log!(Log, "{product} successfully started. version {version}");
        self.announcements.note_event(EventKind::Start, &version, "");
        Nodes { segment: &self.segment, config: &self.config }.log_roles();
        log_promoter(&self.config);
        // Standard output may be closed.
        let _ = io::Write::write_all(&mut io::stdout(), self.launch.greeting.as_bytes());

        // In an upgrade the old program notifies systemd.
        if !self.upgrade.has_old_program() {
            self.presence.notify_systemd(Notifier::ready);
        }
    }
}

/// Refuses state files that this version must not use, and converts those of earlier versions.
fn prepare_stored_files(launch: &Launch, config: &Config, is_upgrade: bool) -> Result<(), Failure> {
    if let Some(problem) = preflight::find_stored_file_problems(launch, config).first() {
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

fn sizes(config: &Config) -> Sizes {
    let count = |number: i64| usize::try_from(number).unwrap_or(1).max(1);
    let sessions_per_worker = count(config.sessions_per_child);
    let workers = count(config.num_init_children);
    let nodes = failover::capacity(config);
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

fn fatal(what: &str, error: impl std::fmt::Display) -> Failure {
    Failure { text: format!("{what}: {error}"), exit: exit::FATAL }
}
