//! Help text, version line, and default path of the configuration file.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use base::identity;
use base::sys::process;
use base::sys::user_file::SearchedFile;
use state::config::{self, Config};

/// Returns the version line in the format that scripts parse.
pub(super) fn version() -> String {
    format!("{} version {}", identity::product(), identity::version())
}

/// Configuration file of the service.
pub(super) const OWN_CONFIG: &str = "/etc/pgbalancer/pgbalancer.conf";

/// Paths of pgbalancer, of Debian's pgpool2, and of the packages of the pgpool-II project.
const DEFAULT_CONFIGS: [&str; 3] = [OWN_CONFIG, "/etc/pgpool2/pgpool.conf", "/etc/pgpool-II/pgpool.conf"];

/// Returns the first existing file in `DEFAULT_CONFIGS`. When called as pgpool, those of pgpool-II come first.
pub(super) fn default_config() -> PathBuf {
    let mut known = DEFAULT_CONFIGS;
    known.rotate_left(usize::from(identity::is_pool()));
    PathBuf::from(known.into_iter().find(|path| Path::new(path).exists()).unwrap_or(DEFAULT_CONFIGS[0]))
}

/// Finds a file next to the configuration file. The fallbacks are the directory of the default configuration file, and `etc` beside
/// the `bin` directory of the program, where pgpool-II searches if it was built from source.
pub(super) fn file_next_to_config(config: &Path, name: &str) -> SearchedFile {
    let program = std::env::args_os().next().map(PathBuf::from).filter(|path| path.components().count() > 1);
    let program = program.or_else(|| std::env::current_exe().ok());
    let beside_program = program.and_then(|path| path_beside_program(&path, name));
    let others = std::iter::once(default_config().with_file_name(name)).chain(beside_program);
    SearchedFile::find(config.with_file_name(name), others)
}

/// Returns the path of a file in `etc` if the program is in `bin`.
fn path_beside_program(program: &Path, name: &str) -> Option<PathBuf> {
    let bin = std::path::absolute(program).ok()?.parent()?.to_owned();
    bin.ends_with("bin").then(|| bin.with_file_name("etc").join(name))
}

/// Loads the configuration for a tool that requires one.
pub(super) fn load_tool_config(path: &Path) -> Result<Config, String> {
    if !path.exists() {
        let pid = process::own_id();
        let shown = path.display();
        return Err(format!("WARNING: pid {pid}: could not open configuration file: \"{shown}\""));
    }
    let loaded = config::load(path).map_err(|rejected| rejected.lines().collect::<Vec<_>>().join("\n"))?;
    Ok(loaded.config)
}

/// Options of `init` and of a start with URLs.
const URL_OPTIONS: &str = "      --url-from-env=NAME  read the URLs from this variable; libpq's variables and ~/.pgpass complete a URL
      --listen=ADDRESSES  addresses for clients, or * (default: localhost; for init: *)
      --port=PORT         port for clients (default: the first free one from 9999)
      --operator=ROLE     role that may run commands such as PGPOOL PAUSE; may be repeated
      --set=NAME=VALUE    any parameter, such as default_pool_size=5; may be repeated;
                          without ssl_cert and ssl_key, a certificate is created";

/// Options that only `init` has.
const INIT_OPTIONS: &str = "      --primary=HOST[:PORT]  the primary
      --standby=HOST[:PORT]  a standby that is not found; may be repeated
      --promote=PROGRAM   what promotes a standby: pgbalancer, patroni, other or nobody (default: asks;
                          without a terminal patroni if it is found, or else nobody)
      --patroni=HOST:PORT  REST API of Patroni (default: port 8008 of the primary)
  -U, --username=NAME     role for the checks (default: that of the URL, $PGUSER, or pgbalancer);
                          its password comes from PGPASSWORD, ~/.pgpass or a prompt
      --superuser=NAME    create that role with this login, and with --promote=pgbalancer also
                          a superuser for switchovers and a role for pg_rewind
      --only-instance     declare that no other instance and no person promotes (doc/failover.md)
      --print-sql         only print the statements that prepare this role
      --print-rejoin      only print the input of rejoin --install, with its secrets
      --force             replace existing files, and keep them as NAME.old.N";

const REJOIN_OPTIONS: &str = "  -D, --pgdata=DIR        data directory, or the directory of postgresql.conf
  -H, --host=HOST[:PORT]  REST API that names the primary, or unix:PATH; may be repeated (default: as for bctl)
      --primary=HOST[:PORT]  the primary, as the log or bctl doctor print it
      --cluster=NAME      cluster, if pgbalancer has several (default: the one that has this server as a node)
      --name=NAME         backend_application_name of this server
      --login=CONNINFO    login for pg_rewind, which only --install stores (default: $PGUSER, or postgres)
      --accept-loss       rewind although that removes commits; they remain in the saved WAL
      --as-node           declare that this server is the node, and no copy of it
      --as-copy           declare that this server is a copy: it leaves the cluster, and is never rewound
      --full-copy         remove the data and copy the primary, instead of a rewind
      --stop-running      also stop and rebuild a server that has clients or standbys
      --before-start      for a service: succeed whenever the server may start
      --watch             for a service: succeed when the server has stopped, and must be started again
      --install           as root: set the server and its service up, with init --print-rejoin on standard input
      --restart           with --install: also restart the service
      --servers=HOST,...  with --before-start: servers to ask if no pgbalancer answers (default: those of its last answer)
      --timeout=SECONDS   time to wait for the primary (default: 300)
      --bin-dir=DIR       programs of PostgreSQL (default: those of the last start)
      --save-dir=DIR      place for the saved WAL, settings and secrets (default: DATADIR.rejoin)";

/// Returns the text of `--help`.
pub(super) fn text() -> String {
    let program = identity::program();
    let version = version();
    let config = DEFAULT_CONFIGS[0];
    format!(
        "{version},
  load balancer and connection pooler for PostgreSQL

Usage:
  {program} postgres://USER:PASSWORD@HOST/DATABASE [URL of a standby]...
  {program} [-f FILE] init URL... | --primary HOST
  {program} [-f FILE] [-a FILE] [-F FILE] [-k FILE] [-n] [-D] [-C] [-d]    start
  {program} [-f FILE] [-m MODE] stop
  {program} [-f FILE] reload
  {program} [-f FILE] --upgrade
  {program} [-f FILE] -t [--connect]
  {program} --migrate FILE > NEW_FILE
  {program} -f NEW_FILE --migrate FILE
  {program} --migrate FILE --profile=recommended [--write]
  {program} rejoin -D DATADIR [-H HOST | --primary HOST]

Common options:
  -f, --config-file=FILE  configuration file
                          (default: {config},
                          or, except for init, that of pgpool-II in /etc)
  -a, --hba-file=FILE     client authentication rules
                          (default: pool_hba.conf next to the configuration file;
                          without profile = recommended, also next to the default one)
  -F, --pcp-file=FILE     users of the PCP port
                          (default: pcp.conf, in the same places)
  -k, --key-file=FILE     key of the encrypted passwords in pool_passwd
                          (default: $PGPOOLKEYFILE, or ~/.pgpoolkey)
  -t, --test-config       check the configuration, print errors and warnings, and exit
      --connect           with -t: also log in to all servers, and print each problem with its solution
      --upgrade           replace the running pgbalancer by this version without interrupting clients
      --migrate=FILE      print a configuration file of any pgpool-II version with current parameter names;
                          convert pgbouncer.ini, and list the settings without a counterpart
      --profile=recommended  with --migrate: show what this profile changes for a file of pgpool-II,
                          the lines that work against it, and the SQL to run
      --write             with --profile: edit that file and its included files, and keep them as NAME.old.N
  -v, --version           print the version and exit
  -h, --help              print this help and exit

Options of a start with URLs, and of init:
{URL_OPTIONS}

Options of init, which finds the standbys and writes a configuration:
{INIT_OPTIONS}

Options of rejoin, which makes the server on this host a standby of the primary:
{REJOIN_OPTIONS}

Start options:
  -n, --dont-detach       stay in the foreground, log to standard error
  -D, --discard-status    do not restore the previous status of the nodes
  -C, --clear-oidmaps     accepted for compatibility, without effect
  -d, --debug             log debug messages
      --container=DIR     stay in the foreground, take the configuration from the environment variables of
                          pgpool-II's container images, run their start scripts, and keep the state in DIR
  -x, --debug-assertions  accepted for compatibility, without effect

Stop options:
  -m, --mode=MODE         smart (default), fast or immediate

Shutdown modes are:
  smart       quit after all clients have disconnected
  fast        quit directly, with proper shutdown
  immediate   quit without complete shutdown
"
    )
}

/// Returns the answer to a command line without arguments. `None`: a script or a service starts the default file.
pub(super) fn first_steps() -> Option<String> {
    let found = if lacks_default_config() {
        format!("pgbalancer has no configuration yet ({OWN_CONFIG}).")
    } else if io::stderr().is_terminal() {
        let path = default_config();
        let path = path.display();
        format!(
            "pgbalancer has started nothing. Its default configuration on this host is
{path}.

Check that file, and start it in the foreground (without -n: as a daemon):
  pgbalancer -f {path} -t
  pgbalancer -f {path} -n"
        )
    } else {
        return None;
    };
    Some(format!(
        "{found}

Try it with your database; this needs no file and no root:
  pgbalancer postgres://USER:PASSWORD@HOST/DATABASE

Write a configuration for a service:
  pgbalancer init --primary HOST

Use an existing file, also of pgpool-II:
  pgbalancer -f FILE -n

All options: pgbalancer --help
"
    ))
}

/// True if no default configuration file exists. A file in an unreadable directory may exist.
fn lacks_default_config() -> bool {
    DEFAULT_CONFIGS.iter().all(|path| matches!(Path::new(path).try_exists(), Ok(false)))
}

/// Returns the text of `init --help`.
pub(super) fn init_text() -> String {
    format!(
        "pgbalancer init logs in to your primary, finds its standbys, and writes a configuration.

Usage:
  pgbalancer init [OPTION]... URL...
  pgbalancer init [OPTION]... --primary HOST

Examples:
  pgbalancer init -f conf/pgbalancer.conf postgres://app@db1/shop
      with the role of your application, into the directory conf
  sudo pgbalancer init --primary db1 --superuser=postgres --promote=pgbalancer
      with the role pgbalancer and automatic failover, for the service

Options:
  -f, --config-file=FILE  file to write, with the other files beside it
                          (default: {OWN_CONFIG})
{INIT_OPTIONS}
{URL_OPTIONS}
"
    )
}

/// Returns the text of `rejoin --help`.
pub(super) fn rejoin_text() -> String {
    format!(
        "pgbalancer rejoin makes the server on this host a standby of the primary.

Usage:
  pgbalancer rejoin -D DATADIR [-H HOST | --primary HOST] [OPTION]...

Options:
{REJOIN_OPTIONS}
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_searched_in_etc_beside_bin() {
        let find = |program| path_beside_program(Path::new(program), "pcp.conf");
        assert_eq!(find("/opt/pgpool/bin/pgpool"), Some(PathBuf::from("/opt/pgpool/etc/pcp.conf")));
        assert_eq!(find("/opt/pgpool/pgpool"), None);
    }
}
