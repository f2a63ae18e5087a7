//! Runs the further clusters of a service. `daemon/gateway/mod.rs` explains the design.
//!
//! Each one is an ordinary program with a supervisor of its own, which the main supervisor controls as an operator would: by a pid
//! file and signals. It cannot rely on being their parent, because an upgrade replaces each supervisor separately.
//!
//! | Event | The clusters get |
//! |---|---|
//! | reload | new settings and SIGHUP; a removed one also SIGUSR1, which drains it |
//! | upgrade | SIGUSR2 from the new main supervisor, repeated until each has followed |
//! | shutdown | the same signal |
//! | death of the main supervisor | the end of a pipe, which stops them |

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::time::{Duration, Instant};

use super::children::{SLOW_CHECK, log_ending};
use super::launch::Launch;
use super::pidfile::PidFile;
use super::presence::Presence;
use super::upgrade::{Duty, Upgrade};
use base::net::inbox::{ClusterFile, Inboxes};
use base::sys::inherited_fds::{self, SpawnOptions};
use base::sys::process::{self, Ending, ProcessId};
use base::sys::signals::Number;
use base::sys::{file, poll};
use state::config::{Config, MAIN_CLUSTER, MainSettings};
use state::shm::{ProcessRegion, Segment};

/// Environment variable with the descriptors of a [`Membership`].
const VARIABLE: &str = "PGBALANCER_CLUSTER";

/// Time between two starts of a faulty cluster, and between two attempts to upgrade it. A reload ends the first wait.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Interval at which a shutdown looks for the end of the clusters.
const SHUTDOWN_CHECK: Duration = Duration::from_millis(50);

/// What makes a supervisor a part of a service with several clusters.
pub(super) struct Membership {
    inboxes: &'static Inboxes,
    /// The ends of a pipe without data. Only main supervisors have the second one.
    reader: OwnedFd,
    writer: Option<OwnedFd>,
}

impl Membership {
    /// Takes the membership that the parent program has passed, if any.
    pub(super) fn inherit() -> io::Result<Option<Membership>> {
        let Some(numbers) = inherited_fds::take_variable(VARIABLE) else { return Ok(None) };
        let numbers = numbers.to_string_lossy();
        let mut fds = numbers
            .split(',')
            .map(|number| inherited_fds::take_inherited_fd(number.parse().map_err(io::Error::other)?));
        let mut required = || fds.next().unwrap_or_else(|| Err(io::ErrorKind::InvalidInput.into()));
        let inboxes =
            base::stored::from_json::<Inboxes>(&inherited_fds::read_memory_file(&required()?.into())?)?
                .install();
        if inboxes.cluster != MAIN_CLUSTER {
            base::log::set_cluster(&inboxes.cluster);
            // Signals of a terminal are meant for the main supervisor.
            process::start_session()?;
        }
        Ok(Some(Membership { inboxes, reader: required()?, writer: fds.next().transpose()? }))
    }

    /// Begins a new service, with an empty private directory.
    pub(super) fn create(config: &Config) -> io::Result<Membership> {
        let directory = config.inbox_directory();
        // If the directory of a crashed service stays, the next step reports that.
        let _ = fs::remove_dir_all(&directory);
        DirBuilder::new().mode(0o700).create(&directory)?;
        let (reader, writer) = io::pipe()?;
        Ok(Membership {
            inboxes: Inboxes::new(directory, MAIN_CLUSTER).install(),
            reader: reader.into(),
            writer: Some(writer.into()),
        })
    }

    /// Starts a supervisor for a cluster of the service.
    fn spawn(&self, cluster: &str, options: SpawnOptions<'_>) -> io::Result<ProcessId> {
        let access =
            inherited_fds::create_memory_file(&serde_json::to_vec(&self.inboxes.for_cluster(cluster))?)?;
        let mut keep = vec![access.as_fd(), self.reader.as_fd()];
        if cluster == MAIN_CLUSTER {
            keep.extend(self.writer.as_ref().map(AsFd::as_fd));
        }
        let numbers: Vec<String> = keep.iter().map(|fd| fd.as_raw_fd().to_string()).collect();
        let mut environment = vec![(VARIABLE, OsString::from(numbers.join(",")))];
        environment.extend(options.environment);
        keep.extend(options.keep);
        inherited_fds::spawn(SpawnOptions { environment, keep, ..options })
    }
}

/// Records for the gateway and for reports why this process could not start its cluster; `None` after a successful start.
pub(super) fn note_start(failure: Option<&str>) {
    if let Some(inboxes) = Inboxes::get() {
        note_start_of(inboxes, &inboxes.cluster, failure);
    }
}

fn note_start_of(inboxes: &Inboxes, cluster: &str, failure: Option<&str>) {
    let path = inboxes.path(cluster, ClusterFile::Error);
    // The log has the failure, too.
    let _ = match failure {
        Some(text) => file::replace(&path, text.as_bytes(), 0o600),
        None => fs::remove_file(&path),
    };
}

struct Cluster {
    pid_file: PidFile,
    /// Its supervisor, as last seen.
    pid: Option<ProcessId>,
    /// A supervisor from before the last upgrade of the service.
    outdated: Option<ProcessId>,
    /// The earliest time for a start or an upgrade.
    next_attempt: Instant,
    /// No row names it any more.
    is_removed: bool,
}

impl Cluster {
    /// Finds a cluster, which runs already after an upgrade. Its pid file cannot be from an earlier run of the service, because
    /// each start creates the directory anew.
    fn find(inboxes: &Inboxes, name: &str) -> Cluster {
        let pid_file = PidFile::at(inboxes.path(name, ClusterFile::Pid));
        let pid = pid_file.read();
        Cluster { pid_file, pid, outdated: pid, next_attempt: Instant::now(), is_removed: false }
    }

    /// Updates `pid`. The file is missing while the cluster starts, and changes with each upgrade.
    fn refresh(&mut self) {
        self.pid = self.pid_file.read().or(self.pid).filter(|pid| process::is_alive(*pid));
        if self.pid.is_none() {
            // Another process may get the same ID.
            self.pid_file.remove();
        }
    }

    fn signal(&mut self, signal: Number) {
        self.refresh();
        if let Some(pid) = self.pid {
            // It may just have ended.
            let _ = process::send_signal(pid, signal);
        }
    }
}

/// The other supervisors of the service.
#[derive(Default)]
pub(super) struct Clusters {
    membership: Option<Membership>,
    /// Empty unless this is the main supervisor, and it owns the service.
    further: BTreeMap<String, Cluster>,
    next_check: Option<Instant>,
    /// From the beginning of a shutdown, no cluster is started.
    is_stopping: bool,
}

impl Clusters {
    pub(super) fn new(membership: Option<Membership>) -> Clusters {
        Clusters { membership, ..Clusters::default() }
    }

    /// Starts the new program of an upgrade.
    pub(super) fn spawn_successor(&self, options: SpawnOptions<'_>) -> io::Result<ProcessId> {
        match &self.membership {
            Some(membership) => membership.spawn(&membership.inboxes.cluster, options),
            None => inherited_fds::spawn(options),
        }
    }

    /// Leaves the clusters to the new program.
    pub(super) fn hand_over(&mut self) {
        self.further.clear();
    }

    /// Begins a shutdown, which the clusters get as this signal.
    pub(super) fn stop(&mut self, signal: Number) {
        self.is_stopping = true;
        self.signal(signal);
        self.check_soon();
    }

    pub(super) fn signal(&mut self, signal: Number) {
        for cluster in self.further.values_mut() {
            cluster.signal(signal);
        }
    }

    pub(super) fn any_running(&self) -> bool {
        self.further.values().any(|cluster| cluster.pid.is_some())
    }

    pub(super) fn due(&self) -> Option<Instant> {
        if self.further.is_empty() { None } else { self.next_check }
    }

    /// Lets the next turn look at all clusters.
    fn check_soon(&mut self) {
        self.next_check = Some(Instant::now());
    }

    /// Returns the descriptor that becomes readable when the last main supervisor has ended.
    pub(super) fn main_supervisor(&self) -> Option<BorrowedFd<'_>> {
        self.membership.as_ref().filter(|it| it.writer.is_none()).map(|it| it.reader.as_fd())
    }

    /// Returns the inboxes, if this is a main supervisor.
    fn inboxes(&self) -> Option<&'static Inboxes> {
        self.membership.as_ref().filter(|it| it.writer.is_some()).map(|it| it.inboxes)
    }

    /// Removes the private directory at the end of the service.
    pub(super) fn clean_up(&self) {
        if let Some(inboxes) = self.inboxes() {
            // The next start tries again.
            let _ = fs::remove_dir_all(&inboxes.directory);
        }
    }

    /// Gives the clusters the settings that are in force, and adds and removes clusters. Returns the errors.
    pub(super) fn configure(&mut self, config: &Config, upgrade: &Upgrade) -> Vec<String> {
        let Some(inboxes) = self.inboxes() else { return Vec::new() };
        if !upgrade.has(Duty::Service) {
            return Vec::new();
        }
        let wanted = config.further_clusters();
        let files = fs::read_dir(&inboxes.directory).into_iter().flatten().flatten();
        let running =
            files.filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".pid")?.to_owned()));
        for name in running.chain(wanted.iter().map(ToString::to_string)) {
            self.further.entry(name).or_insert_with_key(|name| Cluster::find(inboxes, name));
        }
        let mut errors = Vec::new();
        for (name, cluster) in &mut self.further {
            let settings = MainSettings::new(config, name, &inboxes.directory);
            let path = inboxes.path(name, ClusterFile::Settings);
            let write = || file::replace(&path, &serde_json::to_vec(&settings)?, 0o600);
            if let Err(error) = write() {
                let text = format!("could not write {}: {error}", path.display());
                base::log!(Warning, "{text}");
                errors.push(text);
            }
            // Its files may be mended, so clients wait for the next attempt.
            note_start_of(inboxes, name, None);
            cluster.next_attempt = Instant::now();
            cluster.is_removed = !wanted.contains(name.as_str());
            cluster.signal(Number::SIGHUP);
            if cluster.is_removed {
                cluster.signal(Number::SIGUSR1);
            }
        }
        self.check_soon();
        errors
    }

    /// Returns true once, if this is a further cluster and the service has ended.
    pub(super) fn check_main_supervisor(&mut self) -> bool {
        let has_ended = self
            .main_supervisor()
            .is_some_and(|main| matches!(poll::readable([main], Some(Duration::ZERO)), Ok([true])));
        if has_ended {
            base::log!(Warning, "the main supervisor of the service has ended");
            self.membership = None;
        }
        has_ended
    }

    /// Starts the clusters that do not run, and upgrades those of the old program. `output` replaces their standard error.
    pub(super) fn maintain(
        &mut self,
        config: &Config,
        segment: &Segment,
        launch: &Launch,
        upgrade: &Upgrade,
        presence: &Presence,
        output: Option<BorrowedFd<'_>>,
    ) {
        let now = Instant::now();
        if self.due().is_none_or(|due| due > now) {
            return;
        }
        self.next_check = Some(now + if self.is_stopping { SHUTDOWN_CHECK } else { SLOW_CHECK });
        // A new supervisor would not know of a pause.
        let may_start =
            segment.pause.number().is_none() && !self.is_stopping && upgrade.has(Duty::StartPrograms);
        let mut further = std::mem::take(&mut self.further);
        for (name, cluster) in &mut further {
            if cluster.pid.is_some_and(|pid| cluster.outdated == Some(pid) || !process::is_alive(pid)) {
                cluster.refresh();
            }
            if !may_start || cluster.is_removed || cluster.next_attempt > now {
                continue;
            }
            if cluster.pid.is_none() {
                cluster.next_attempt = now + RETRY_INTERVAL;
                cluster.pid = self.start_cluster(name, config, launch, presence, output);
            } else if cluster.pid == cluster.outdated {
                cluster.next_attempt = now + RETRY_INTERVAL;
                cluster.signal(Number::SIGUSR2);
            }
        }
        further.retain(|_, cluster| cluster.pid.is_some() || !cluster.is_removed);
        self.further = further;
    }

    fn start_cluster(
        &self,
        name: &str,
        config: &Config,
        launch: &Launch,
        presence: &Presence,
        output: Option<BorrowedFd<'_>>,
    ) -> Option<ProcessId> {
        let membership = self.membership.as_ref()?;
        let mut arguments = launch.of_cluster(config, name).arguments();
        if launch.discard_status && presence.is_starting() {
            arguments.push("-D".into());
        }
        let options = SpawnOptions {
            program: &launch.program.path,
            name: &launch.program.name,
            arguments,
            environment: Vec::new(),
            keep: Vec::new(),
            output,
        };
        match membership.spawn(name, options) {
            Ok(pid) => {
                base::log!(Log, "started cluster \"{name}\" with pid: {pid}");
                Some(pid)
            }
            Err(error) => {
                note_start_of(membership.inboxes, name, Some(&error.to_string()));
                base::log!(Warning, "could not start cluster \"{name}\": {error}");
                None
            }
        }
    }

    /// Logs the end of a child if it was the supervisor of a cluster. Before its start is complete, its own log may lead nowhere.
    pub(super) fn note_exit(&mut self, pid: ProcessId, ending: Ending, segment: &Segment) {
        let Some((name, cluster)) = self.further.iter_mut().find(|(_, cluster)| cluster.pid == Some(pid))
        else {
            return;
        };
        if let Ending::Killed(_) = ending {
            log_ending(&format!("cluster \"{name}\""), pid, ending);
        }
        if matches!(ending, Ending::Killed(_) | Ending::Exited(process::PANICKED)) {
            let processes = segment.processes;
            processes.count_crash(processes.kind(ProcessRegion::SUPERVISOR));
        }
        if let Some(failure) = Inboxes::get().and_then(|inboxes| inboxes.failure(name)) {
            base::log!(Warning, "cluster \"{name}\" cannot start, and its databases are refused: {failure}");
        } else {
            cluster.next_attempt = cluster.next_attempt.min(Instant::now() + SLOW_CHECK);
        }
        self.check_soon();
    }
}
