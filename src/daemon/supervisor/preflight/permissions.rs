//! Checks whether the user of the service can use the files and directories of the configuration.

use std::fmt::{self, Display, Formatter};
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};

use crate::supervisor::launch::{self, Launch};
use auth::{hba, pcp_conf, pool_passwd, rest_users};
use base::sys::process::groups_of;
use base::sys::shell::quote_if_needed;
use state::config::{Config, Loaded};

/// Permission bits, as in the last digit of a file mode.
const READ: u32 = 4;
const WRITE: u32 = 2;
const ENTER: u32 = 1;

/// Problem of a file or directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileProblem {
    /// Description.
    pub text: String,
    /// What solves it.
    pub fix: String,
    /// The service starts without the file or line.
    pub is_harmless: bool,
}

impl FileProblem {
    fn new(text: impl Into<String>, fix: impl Into<String>) -> FileProblem {
        FileProblem { text: text.into(), fix: fix.into(), is_harmless: false }
    }

    /// A line that its reader skips, or takes in another way than it was meant.
    fn in_line(text: String) -> FileProblem {
        FileProblem {
            is_harmless: true,
            ..FileProblem::new(text, "correct or remove this line, then run \"bctl reload\"")
        }
    }

    /// A file with users whose content is of no use.
    fn without_users(text: impl Display) -> FileProblem {
        FileProblem::new(text.to_string(), "until then, its users cannot log in")
    }

    /// Adds the parameter that names the file.
    fn of(self, parameter: &str) -> FileProblem {
        FileProblem { text: format!("{parameter}: {}", self.text), ..self }
    }
}

impl Display for FileProblem {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.text, self.fix)
    }
}

/// The user that runs the service. `-t` is often run by root.
pub(super) struct ServiceUser {
    id: u32,
    groups: Vec<u32>,
    name: String,
}

impl ServiceUser {
    /// The current user, unless that is root. Otherwise the owner of the first directory of the service that does
    /// not belong to root.
    pub(super) fn find(launch: &Launch, config: &Config) -> ServiceUser {
        let current = Uid::effective();
        if !current.is_root() {
            return ServiceUser::with_id(current.as_raw());
        }
        let base = launch.config_path.parent().unwrap_or(Path::new("/"));
        let pid_file = base.join(&config.pid_file_name);
        let directories =
            [Some(launch.working_path(&config.work_dir)), pid_file.parent().map(Path::to_owned)];
        let owner = |path: PathBuf| fs::metadata(path).ok().map(|directory| directory.uid());
        let owners = directories.into_iter().flatten().filter_map(owner);
        ServiceUser::with_id(owners.into_iter().find(|owner| *owner != 0).unwrap_or(0))
    }

    fn with_id(id: u32) -> ServiceUser {
        let user = User::from_uid(Uid::from_raw(id)).ok().flatten();
        ServiceUser {
            id,
            groups: user.as_ref().map(groups_of).unwrap_or_default(),
            name: user.map_or_else(|| id.to_string(), |user| user.name),
        }
    }

    pub(super) fn id(&self) -> u32 {
        self.id
    }

    fn may(&self, file: &Metadata, bit: u32) -> bool {
        if self.id == 0 {
            return true;
        }
        let shift = if self.id == file.uid() {
            6
        } else if self.groups.contains(&file.gid()) {
            3
        } else {
            0
        };
        (file.mode() >> shift) & bit != 0
    }

    /// Returns why the user cannot access a file or directory in this way.
    fn find_problem(&self, path: &Path, bit: u32) -> Option<FileProblem> {
        let shown = path.display();
        let name = &self.name;
        let missing = |error| {
            Some(FileProblem::new(
                format!("could not access {shown}: {error}"),
                "correct the path or create it",
            ))
        };
        let real = match fs::canonicalize(path) {
            Ok(real) => real,
            Err(error) => return missing(error),
        };
        let closed = real
            .ancestors()
            .skip(1)
            .find(|directory| fs::metadata(directory).is_ok_and(|directory| !self.may(&directory, ENTER)));
        if let Some(closed) = closed {
            let closed = closed.display();
            return Some(FileProblem::new(
                format!("the user {name} may not enter {closed}, which contains {shown}"),
                format!("run \"chmod o+x {}\", or use another directory", quote_if_needed(&closed)),
            ));
        }
        let what = if bit == WRITE { "write to" } else { "read" };
        match fs::metadata(&real) {
            Ok(file) if self.may(&file, bit) => None,
            Ok(_) => Some(FileProblem::new(
                format!("the user {name} cannot {what} {shown}"),
                format!("run \"chown {name} {}\"", quote_if_needed(&shown)),
            )),
            Err(error) => missing(error),
        }
    }
}

/// Returns the problems that would prevent the service from working with this configuration, and harmless ones.
pub fn check_files(launch: &Launch, loaded: &Loaded) -> Vec<FileProblem> {
    let config = &loaded.config;
    let user = ServiceUser::find(launch, config);
    let mut problems = Vec::new();
    if config.backends().is_empty() && !config.has_external_manager() && !config.has_gateway() {
        let fix = format!("set backend_hostname0 in {}", launch.config_path.display());
        problems.push(FileProblem::new("no server is configured", fix));
    }
    let work_dir = launch.working_path(&config.work_dir);
    // A further cluster creates its directory at its first start.
    if !config.is_further_cluster() || work_dir.exists() {
        problems.extend(work_dir_problem(&user, &work_dir).map(|problem| problem.of("work_dir")));
    }
    problems.extend(super::stored_files::find_problems(launch, config));
    let secure = config.ssl || (config.rest_api_enabled && config.rest_api_ssl);
    let verifies = secure || config.backends().iter().any(|backend| backend.tls.is_some());
    for (name, file, is_used) in [
        ("ssl_cert", &config.ssl_cert, secure),
        ("ssl_key", &config.ssl_key, secure),
        ("ssl_ca_cert", &config.ssl_ca_cert, verifies),
        ("backend_sslcert", &config.backend_sslcert, verifies),
        ("backend_sslkey", &config.backend_sslkey, verifies),
        ("ssl_crl_file", &config.ssl_crl_file, verifies),
        ("backend_discovery_ca_file", &config.backend_discovery_ca_file, config.has_external_manager()),
        ("backend_discovery_cert_file", &config.backend_discovery_cert_file, config.has_external_manager()),
        ("backend_discovery_key_file", &config.backend_discovery_key_file, config.has_external_manager()),
        ("rest_api_auth_file", &config.rest_api_auth_file, config.rest_api_enabled),
        ("mqtt_tls_ca_file", &config.mqtt_tls_ca_file, config.mqtt_enabled),
        ("mqtt_tls_cert_file", &config.mqtt_tls_cert_file, config.mqtt_enabled),
        ("mqtt_tls_key_file", &config.mqtt_tls_key_file, config.mqtt_enabled),
    ] {
        if is_used && !file.is_empty() {
            let problem = user.find_problem(&config.path(file), READ);
            problems.extend(problem.map(|problem| problem.of(name)));
        }
    }
    problems.extend(check_passwords(launch, loaded, &user));
    problems.extend(check_other_logins(launch, config));
    problems
}

/// Returns the warnings of the readers of pool_hba.conf, pcp.conf and `rest_api_auth_file`. Other checks report missing files.
fn check_other_logins(launch: &Launch, config: &Config) -> Vec<FileProblem> {
    let files = launch::files(launch, config);
    let mut problems = Vec::new();
    if config.enable_pool_hba
        && let Ok(rules) = hba::load(files.hba.path())
    {
        problems.extend(rules.warnings().iter().cloned().map(FileProblem::in_line));
    }
    let mut add = |path: &Path, notes: std::io::Result<Vec<String>>| match notes {
        Ok(notes) => problems.extend(notes.into_iter().map(FileProblem::in_line)),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => problems.push(FileProblem {
            // The service may run as another user, and a site may not use these logins at all.
            is_harmless: error.kind() != ErrorKind::InvalidData,
            ..FileProblem::without_users(format_args!("{}: {error}", path.display()))
        }),
    };
    let has_rest_users = config.rest_api_enabled && !config.rest_api_auth_file.is_empty();
    if config.has_pcp() || (config.rest_api_enabled && !has_rest_users) {
        add(files.pcp.path(), pcp_conf::load(files.pcp.path()).map(|(_, notes)| notes));
    }
    if has_rest_users {
        let path = config.path(&config.rest_api_auth_file);
        add(&path, rest_users::load(&path).map(|(_, notes)| notes));
    }
    problems
}

/// Returns the problem if the user of the service cannot read the file of this parameter.
pub(crate) fn check_readable(
    launch: &Launch,
    config: &Config,
    parameter: &str,
    path: &Path,
) -> Option<FileProblem> {
    ServiceUser::find(launch, config).find_problem(path, READ).map(|problem| problem.of(parameter))
}

fn work_dir_problem(user: &ServiceUser, path: &Path) -> Option<FileProblem> {
    let shown = path.display();
    let name = &user.name;
    match fs::metadata(path) {
        Ok(directory) if !directory.is_dir() => {
            Some(FileProblem::new(format!("{shown} is not a directory"), "name a directory"))
        }
        Ok(_) => user.find_problem(path, WRITE),
        Err(error) => Some(FileProblem::new(
            format!("could not access {shown}: {error}"),
            format!("create it with \"install -d -o {name} {}\"", quote_if_needed(&shown)),
        )),
    }
}

/// Checks pool_passwd and the key of its encrypted passwords.
fn check_passwords(launch: &Launch, loaded: &Loaded, user: &ServiceUser) -> Vec<FileProblem> {
    let files = launch::files(launch, &loaded.config);
    let Some(path) = files.pool_passwd else { return Vec::new() };
    if !path.exists() {
        let text = format!("pool_passwd: file {} does not exist", path.display());
        let problem = FileProblem::new(text, "create it with pg_enc, or set pool_passwd = ''");
        let problem = FileProblem { is_harmless: true, ..problem };
        return if loaded.names_pool_passwd { vec![problem] } else { Vec::new() };
    }
    let (passwords, notes) = pool_passwd::load(Some(&path), &files.key);
    let is_harmless = !passwords.has_undecrypted();
    let problem = user.find_problem(&path, READ).or_else(|| {
        let is_needed = !is_harmless && files.key.exists();
        if is_needed { user.find_problem(&files.key, READ) } else { None }
    });
    let note = |text| {
        if passwords.is_unreadable() {
            FileProblem::without_users(text)
        } else {
            FileProblem { is_harmless, ..FileProblem::in_line(text) }
        }
    };
    let problem = problem.map(|problem| problem.of("pool_passwd"));
    problem.into_iter().chain(notes.into_iter().map(note)).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn access_depends_on_owner_group_and_directories() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        fs::write(&file, "").unwrap();
        let set = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        let owner = fs::metadata(&file).unwrap().uid();
        let other = ServiceUser { id: 54_321, groups: Vec::new(), name: "other".to_owned() };
        set(dir.path(), 0o755);
        set(&file, 0o600);
        assert_eq!(ServiceUser::with_id(owner).find_problem(&file, READ), None);
        let problem = other.find_problem(&file, READ).unwrap();
        assert_eq!(
            problem.to_string(),
            format!("the user other cannot read {0}: run \"chown other {0}\"", file.display())
        );
        set(&file, 0o644);
        assert_eq!(other.find_problem(&file, READ), None);
        assert!(other.find_problem(dir.path(), WRITE).unwrap().text.contains("cannot write to"));
        set(dir.path(), 0o700);
        assert!(other.find_problem(&file, READ).unwrap().text.contains("may not enter"));
    }
}
