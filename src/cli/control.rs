//! Commands for a running supervisor, found by its pid file, and the check of a configuration file.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use admin::ipc::message::StopMode;
use base::identity;
use base::log::{Level, Line, Settings};
use base::net::inbox::ClusterFile;
use base::sys::process::{ProcessId, is_alive, send_signal};
use base::sys::signals::Signal;
use base::types::exit;
use daemon::doctor;
use daemon::supervisor::{self, ClusterProblems, Launch, PidFile, PidFileState, UPGRADE_TIMEOUT};
use state::config::{self, InvalidConfig, Loaded, log_settings};

/// Interval after which the stop signal is sent again.
const STOP_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Polling interval, and interval of the progress dots.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const DOT_INTERVAL: Duration = Duration::from_secs(1);

/// Prints all notes and errors of a configuration file, and of the files that it names.
pub(super) fn test(launch: &Launch) -> u8 {
    test_file(launch, config::load_with_main_file(&launch.config_path))
}

fn test_file(launch: &Launch, result: Result<Loaded, InvalidConfig>) -> u8 {
    let path = &launch.config_path;
    if !path.exists() {
        eprintln!("configuration file {} does not exist", path.display());
        return exit::FATAL;
    }
    let loaded = match result {
        Ok(loaded) => {
            for note in &loaded.notes {
                eprintln!("{note}");
            }
            loaded
        }
        Err(rejected) => {
            for line in rejected.lines() {
                eprintln!("{line}");
            }
            eprintln!("configuration file {} contains errors", path.display());
            return exit::FATAL;
        }
    };
    for warning in loaded.profile_warnings() {
        eprintln!("{warning}");
    }
    for note in &loaded.doubled_quotes {
        eprintln!("note: {note}");
    }
    for text in loaded.config.additions_to_pgpool().chain(loaded.config.rest_login_notes()) {
        eprintln!("note: {text}");
    }
    let scripts = supervisor::check_script_files(launch, &loaded.config);
    let mut problems: Vec<String> = scripts.iter().map(ToString::to_string).collect();
    for problem in supervisor::check_files(launch, &loaded) {
        if problem.is_harmless {
            eprintln!("{problem}");
        } else {
            problems.push(problem.to_string());
        }
    }
    match supervisor::check(launch, &loaded.config) {
        Ok(warnings) => warnings.iter().for_each(|warning| eprintln!("{warning}")),
        // A missing file is reported only once.
        Err(_) if !problems.is_empty() => {}
        Err(error) => problems.push(error.to_string()),
    }
    if !problems.is_empty() {
        for text in &problems {
            eprintln!("{text}");
        }
        eprintln!("configuration file {} cannot be used", path.display());
        return exit::FATAL;
    }
    eprintln!("configuration file {} is valid", path.display());
    let mut code = exit::OK;
    if loaded.config.has_gateway() {
        for name in loaded.config.further_clusters() {
            code = code
                .max(test_file(&launch.of_cluster(&loaded.config, name), loaded.config.load_cluster(name)));
        }
    }
    code
}

/// Checks the configuration and all servers, and prints each problem with its solution.
pub(super) fn connect(launch: &Launch) -> u8 {
    let diagnosis = doctor::diagnose_service(launch, doctor::LiveReports::default(), false);
    eprint!("{}", diagnosis.describe(doctor::Unverified::Folded));
    if diagnosis.problems.is_empty() { exit::OK } else { exit::USAGE }
}

/// Prints a configuration file with current parameter names.
pub(super) fn migrate(path: &Path) -> u8 {
    let migrated = match config::migrate(path) {
        Ok(migrated) => migrated,
        Err(rejected) => {
            for line in rejected.lines() {
                eprintln!("{line}");
            }
            eprintln!("nothing was written: configuration file {} cannot be used", path.display());
            return if File::open(path).is_ok() { exit::FATAL } else { exit::USAGE };
        }
    };
    for note in &migrated.notes {
        eprintln!("{note}");
    }
    let mut out = std::io::stdout();
    match out.write_all(&migrated.text).and_then(|()| out.flush()) {
        Ok(()) => exit::OK,
        Err(error) => {
            eprintln!("could not write the new configuration: {error}");
            exit::USAGE
        }
    }
}

/// Makes the running pgbalancer reload its configuration. Fails if it will reject pool_hba.conf or a TLS file.
pub(super) fn reload(launch: &Launch) -> u8 {
    let path = &launch.config_path;
    let Ok(Loaded { config, notes, .. }) = load(path) else { return exit::FATAL };
    // `load` has printed the other notes.
    for note in notes.iter().filter(|note| note.place.is_some()) {
        base::log!(Warning, "{note}");
    }
    let file = PidFile::new(&config.pid_file_name, path);
    if signal_supervisor(&file, Signal::Hangup, "could not reload configuration file pid").is_none() {
        return exit::USAGE;
    }
    let ClusterProblems { mut rejections, warnings } = supervisor::check_clusters(launch, &config);
    for text in warnings {
        base::log!(Warning, "{text}");
    }
    rejections.extend(supervisor::check(launch, &config).err().map(|error| error.to_string()));
    for text in &rejections {
        base::log!(Fatal, "a file was rejected, and its old content stays in force: {text}");
    }
    if rejections.is_empty() { exit::OK } else { exit::USAGE }
}

/// Replaces the running pgbalancer by this version, and waits until the new one serves clients.
pub(super) fn upgrade(path: &Path) -> u8 {
    let Ok(Loaded { config, .. }) = load(path) else { return exit::FATAL };
    let file = PidFile::new(&config.pid_file_name, path);
    let before = file.inode();
    let running_cluster = |name| {
        let file = PidFile::at(ClusterFile::Pid.path(&config.inbox_directory(), name));
        Some((name, file.read()?, file.inode(), file))
    };
    let clusters: Vec<_> = config.further_clusters().into_iter().filter_map(running_cluster).collect();
    let Some(old) = signal_supervisor(&file, Signal::User2, "could not tell process with pid") else {
        return exit::FATAL;
    };
    let mut code = wait_for_successor(&file, old, before);
    if code != exit::OK {
        return code;
    }
    for (name, old, before, file) in clusters {
        if wait_for_successor(&file, old, before) != exit::OK {
            base::log!(
                Fatal,
                "cluster \"{name}\" keeps the old program; the service goes on trying to upgrade it"
            );
            code = exit::FATAL;
        }
    }
    code
}

/// Waits until a pid file names another process than `old`. `before`: its inode before the upgrade.
fn wait_for_successor(file: &PidFile, old: ProcessId, before: Option<u64>) -> u8 {
    let end = Instant::now() + UPGRADE_TIMEOUT;
    let mut keep_waiting = true;
    while keep_waiting {
        // Check before reading the file: an old process without sessions exits as soon as it is replaced.
        keep_waiting = Instant::now() < end && is_alive(old);
        // Also before it: the new process may replace the file at any moment.
        let is_replaced = file.inode() != before;
        match file.read() {
            Some(new) if new != old && is_alive(new) => {
                base::log!(Log, "process {new} has taken over from {old}");
                return exit::OK;
            }
            // The old process has written its own PID again: the upgrade has failed.
            Some(same) if same == old && is_replaced => break,
            _ => sleep(POLL_INTERVAL),
        }
    }
    base::log!(Fatal, "no new process has taken over from {old}: see its log for the reason");
    exit::FATAL
}

/// Stops the running pgbalancer and waits for its end. Errors in the file prevent that only if they concern the pid file.
pub(super) fn stop(path: &Path, mode: StopMode) -> u8 {
    let pid_file_name = match config::load(path) {
        Err(InvalidConfig { errors, pid_file_name: Some(name), .. }) => {
            for error in errors {
                Line::new(Level::Warning, error.to_string())
                    .hint("Correct this before the next start.")
                    .emit();
            }
            name
        }
        result => match log_result(result) {
            Ok(loaded) => loaded.config.pid_file_name.clone(),
            Err(()) => return exit::FATAL,
        },
    };
    let file = PidFile::new(&pid_file_name, path);
    let Some(pid) = signal_supervisor(&file, mode.signal(), "could not stop process with pid") else {
        return exit::FATAL;
    };
    log_stop_request(pid);
    wait_for_end(pid, mode);
    // A service manager may have started the next process already.
    if file.check() == PidFileState::Stale(pid) {
        file.remove();
    }
    exit::OK
}

/// Sends a signal to the process in the pid file, if that is proven to be this service, and returns its PID. On failure, logs
/// `failure` and returns `None`.
fn signal_supervisor(file: &PidFile, signal: Signal, failure: &str) -> Option<ProcessId> {
    let pid = match file.check() {
        PidFileState::Running(pid) => pid,
        PidFileState::Stale(pid) => {
            let reason = if is_alive(pid) { "is not the one that wrote" } else { "has ended, and has left" };
            Line::new(Level::Fatal, format!("{failure}: {pid}"))
                .detail(format!("This process {reason} the pid file {}.", file.path().display()))
                .emit();
            return None;
        }
        PidFileState::Nothing | PidFileState::Unreadable => {
            base::log!(Fatal, "could not read pid file");
            return None;
        }
    };
    match send_signal(pid, signal.number()) {
        Ok(()) => Some(pid),
        Err(error) => {
            Line::new(Level::Fatal, format!("{failure}: {pid}")).detail(error.to_string()).emit();
            None
        }
    }
}

fn log_stop_request(pid: ProcessId) {
    base::log!(Log, "stop request sent to {} (pid: {pid}). waiting for termination...", identity::program());
}

fn wait_for_end(pid: ProcessId, mode: StopMode) {
    let mut last_request = Instant::now();
    let mut last_dot = Instant::now();
    print_progress(".");
    while is_alive(pid) {
        sleep(POLL_INTERVAL);
        if last_request.elapsed() >= STOP_RETRY_INTERVAL {
            // The process may have exited in between.
            let _ = send_signal(pid, mode.signal().number());
            log_stop_request(pid);
            last_request = Instant::now();
        }
        if last_dot.elapsed() >= DOT_INTERVAL {
            print_progress(".");
            last_dot = Instant::now();
        }
    }
    print_progress("done.\n");
}

fn print_progress(text: &str) {
    let mut out = std::io::stderr();
    // Standard error may be closed.
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

fn load(path: &Path) -> Result<Loaded, ()> {
    log_result(config::load(path))
}

/// Sets up the log of a command, and writes the problems of the configuration to it.
fn log_result(result: Result<Loaded, InvalidConfig>) -> Result<Loaded, ()> {
    match result {
        Ok(loaded) => {
            // Messages of a command go to standard error, wherever the server logs.
            base::log::configure(Settings {
                json: false,
                stderr: true,
                syslog: None,
                ..log_settings(&loaded.config, false)
            });
            // Notes about single lines were logged at the start.
            let missing = loaded.notes.iter().filter(|note| note.place.is_none());
            for note in missing {
                base::log!(Warning, "{note}");
            }
            Ok(loaded)
        }
        Err(rejected) => {
            rejected.log(Level::Fatal);
            Err(())
        }
    }
}
