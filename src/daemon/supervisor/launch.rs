//! Options of a start, and the paths and command lines that follow from them.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use admin::ipc::child_context::Files;
use auth::login_link::LoginLink;
use auth::pool_key;
use base::sys::notify::Notifier;
use base::sys::user_file::SearchedFile;
use base::types::NodeId;
use state::config::{Config, Profile};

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

    /// Returns the options for a further cluster of the service with this main file.
    pub fn of_cluster(&self, main: &Config, cluster: &str) -> Launch {
        let config_path = main.cluster_file(cluster);
        Launch {
            hba: config_path.with_file_name("pool_hba.conf").into(),
            pcp: config_path.with_file_name("pcp.conf").into(),
            foreground: true,
            config_path,
            ..self.clone()
        }
    }
}

/// How this program was started.
#[derive(Clone, Debug)]
pub struct Program {
    /// Path of the executable.
    pub path: PathBuf,
    /// `argv[0]` for the next start.
    pub name: OsString,
}

impl Program {
    /// `name` is `argv[0]`. Symbolic links are not resolved: they may point to a newer version later.
    pub fn new(name: &OsStr) -> Program {
        let paths = std::env::var_os("PATH").unwrap_or_default();
        let found = match Path::new(name).components().count() {
            0 => None,
            1 => std::env::split_paths(&paths).map(|dir| dir.join(name)).find(|path| path.is_file()),
            _ => std::path::absolute(name).ok(),
        };
        let path = found.or_else(|| std::env::current_exe().ok()).unwrap_or_default();
        // The new program starts in another directory, where a relative path is wrong.
        let name =
            if Path::new(name).components().count() > 1 { path.clone().into() } else { name.to_owned() };
        Program { path, name }
    }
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
