//! `pgbalancer URL`: serves at once, with the files of `init` in a temporary directory. Only the record of the primary
//! outlasts that directory (`cluster/promotion/lasting.rs`).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::{Uid, mkdtemp};

use super::draft::{Draft, Purpose};
use super::greeting::Greeting;
use super::login::Login;
use super::password_files::PasswordFiles;
use super::promotion::Promotion;
use super::{Options, files, servers, with_own_files};
use base::sys::process::{is_alive, own_id};
use base::sys::{terminal, threads};
use base::types::exit;
use cluster::promotion::LastingRecords;
use daemon::supervisor::{self, Launch, PidFile};

const DIRECTORY_PREFIX: &str = "pgbalancer-url.";
const CONFIG_FILE: &str = "pgbalancer.conf";

/// Time in which the resolver gives up on three silent name servers, with its default settings.
const LOOKUP_TIME: Duration = Duration::from_secs(30);

/// Runs in the foreground until shutdown. `container`: the directory for the files of a container.
pub(crate) fn run(options: &Options, launch: &Launch, container: Option<&Path>) -> u8 {
    match prepare(options, launch, container) {
        Ok((launch, _directory)) => {
            // A name lookup that has timed out still runs in its thread, and the supervisor forks.
            threads::wait_for_others(LOOKUP_TIME);
            supervisor::start(&launch, crate::child_processes::CHILD_PROCESSES)
        }
        Err(text) => {
            eprintln!("{text}");
            exit::FATAL
        }
    }
}

fn prepare(
    options: &Options,
    launch: &Launch,
    container: Option<&Path>,
) -> Result<(Launch, Directory), String> {
    let connection = options.connection()?;
    let mut login = Login::new(options.user.as_deref(), &connection)?;
    // A `work_dir` that the user has chosen keeps the record itself.
    let has_work_dir = options.settings.iter().any(|it| it.starts_with("work_dir="));
    let records = record_directory(container).filter(|_| !has_work_dir).map(LastingRecords::new);
    if records.is_none() && !has_work_dir && connection.addresses.len() > 1 {
        eprintln!(
            "WARNING: this user has no home directory, so a restart forgets which primary was replaced\n\
             HINT: Name a writable directory in XDG_STATE_HOME."
        );
    }
    // Without a person to read an error, an exit would turn the fault of one server into an outage.
    let ends_with_terminal = terminal::is_attached();
    let (mut found, absent) = if ends_with_terminal {
        (servers::open_all(&connection.addresses, &mut login, records.as_ref())?, Vec::new())
    } else {
        servers::open_available(&connection.addresses, &mut login, records.as_ref())?
    };
    let parent = container.map_or_else(usual_parent, Path::to_owned);
    let directory = Directory::create(&parent).map_err(|error| {
        format!(
            "could not create a directory in {}: {error}\nName a writable one in TMPDIR.",
            parent.display()
        )
    })?;
    if let Some(records) = &records {
        records
            .announce(&directory.path)
            .map_err(|error| format!("could not write to {}: {error}", directory.path.display()))?;
    }
    servers::prepare_binding(&mut found, &login);
    let launch = with_own_files(launch, directory.path.join(CONFIG_FILE));
    let draft = Draft::new(
        Purpose::Serve(&absent),
        &launch.config_path,
        options,
        &found,
        &login,
        &Promotion::by_other(),
    )?;
    servers::refuse_poolers(&mut found, &mut login, &draft.config)?;
    for (path, text) in &draft.files {
        files::write_private(path, text)?;
    }
    let greeting =
        Greeting { options, launch: &launch, draft: &draft, login: &login, servers: &found, absent: &absent };
    let (greeting, login_link) = greeting
        .prepare()
        .map_err(|error| format!("could not create the log file or the login link: {error}"))?;
    let derived_files = PasswordFiles::watch(options, &login, &connection.addresses, &launch.config_path);
    let hba = options.own_rules.clone().map_or(launch.hba, Into::into);
    let unseen_nodes = absent.iter().map(|server| server.id).collect();
    Ok((
        Launch {
            foreground: true,
            greeting,
            login_link,
            hba,
            derived_files,
            unseen_nodes,
            ends_with_terminal,
            ..launch
        },
        directory,
    ))
}

/// Returns the place for the record of the primary, by the XDG Base Directory Specification.
fn record_directory(container: Option<&Path>) -> Option<PathBuf> {
    if let Some(state) = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|it| it.is_absolute()) {
        return Some(state.join("pgbalancer"));
    }
    if let Some(container) = container {
        return std::path::absolute(container.join("records")).ok();
    }
    // `sudo` may pass on the home directory of another user, who could not use a `.local` that root has created.
    let home = fs::canonicalize(std::env::home_dir()?).ok().filter(|home| is_own_directory(home))?;
    Some(home.join(".local/state/pgbalancer"))
}

/// Prefers the user's runtime directory to /tmp, because it is in memory.
fn usual_parent() -> PathBuf {
    if let Some(runtime) = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from)
        && std::env::var_os("TMPDIR").is_none()
        && is_own_directory(&runtime)
    {
        return runtime;
    }
    std::env::temp_dir()
}

fn is_own_directory(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|it| it.is_dir() && it.uid() == Uid::effective().as_raw())
}

/// A private directory that is removed on drop. It is locked, which also keeps systemd-tmpfiles from cleaning it.
struct Directory {
    path: PathBuf,
    _lock: File,
}

impl Directory {
    /// Also removes the directories of killed processes, since they contain a password.
    fn create(parent: &Path) -> io::Result<Directory> {
        let parent = std::path::absolute(parent)?;
        for entry in fs::read_dir(&parent).into_iter().flatten().flatten() {
            let path = entry.path();
            let name = entry.file_name();
            // A directory without the file may be too new to be locked.
            if name.to_string_lossy().starts_with(DIRECTORY_PREFIX)
                && is_own_directory(&path)
                && path.join(CONFIG_FILE).exists()
            {
                drop(Directory::lock(path));
            }
        }
        Directory::lock(mkdtemp(&parent.join(format!("{DIRECTORY_PREFIX}XXXXXX")))?)
    }

    fn lock(path: PathBuf) -> io::Result<Directory> {
        let lock = File::open(&path)?;
        lock.try_lock()?;
        Ok(Directory { path, _lock: lock })
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // After an upgrade, the new program uses the files.
        let user = PidFile::new("pgbalancer.pid", &self.path.join(CONFIG_FILE)).read();
        if user.is_none_or(|pid| pid == own_id() || !is_alive(pid)) {
            // After an error, the next start tries again.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}
