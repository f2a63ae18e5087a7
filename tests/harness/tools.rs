//! Real clients: psql, pgbench, psycopg, pgjdbc and node-postgres.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

use super::cluster::ConnectTarget;
use super::{crashes, tier};

/// Output and success of a program that has ended.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) ok: bool,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl CommandOutput {
    #[track_caller]
    pub(crate) fn succeeded(self) -> CommandOutput {
        assert!(self.ok, "failed\n--- output\n{}\n--- errors\n{}", self.out, self.err);
        self
    }
}

impl From<Output> for CommandOutput {
    fn from(output: Output) -> CommandOutput {
        // A panic must not pass for the failure that a test expects.
        crashes::assert_no_panic(&String::from_utf8_lossy(&output.stderr));
        CommandOutput {
            ok: output.status.success(),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

/// Returns the path of bctl or of another tool of pgbalancer: a link to the program, with the tool's name.
pub(crate) fn own_tool(name: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("tools");
    std::fs::create_dir_all(&dir).unwrap();
    let path = dir.join(name);
    match std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_pgbalancer"), &path) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => panic!("{path:?}: {error}"),
        _ => path,
    }
}

pub(crate) fn run(command: &mut Command) -> CommandOutput {
    let name = command.get_program().to_owned();
    command.output().unwrap_or_else(|error| panic!("{name:?}: {error}; scripts/need installs it")).into()
}

/// Returns a psql command without startup file, which prints unaligned rows.
pub(crate) fn psql(server: &ConnectTarget) -> Command {
    let mut command = client("psql", server);
    command.args(["-X", "-A", "-t", "-w"]);
    command
}

/// Returns a pg_dump command.
pub(crate) fn pg_dump(server: &ConnectTarget) -> Command {
    client("pg_dump", server)
}

/// Returns a pgbench command. Its tables are created with `Cluster::prepare` or `-i`.
pub(crate) fn pgbench(server: &ConnectTarget) -> Command {
    client("pgbench", server)
}

/// Returns a command for a script of tests/clients, run by the Python that has psycopg.
pub(crate) fn python(server: &ConnectTarget, script: &str) -> Command {
    let mut command = Command::new(installed("venv/bin/python"));
    command.arg(script_path(script));
    with_environment(command, server)
}

/// As `python`, with the Python that has gssapi and asyncpg.
pub(crate) fn python_with_gssapi(server: &ConnectTarget, script: &str) -> Command {
    let mut command = Command::new("/usr/bin/python3");
    command.arg(script_path(script)).env("PYTHONPATH", installed("asyncpg"));
    with_environment(command, server)
}

/// Returns a command that runs a program on a terminal and types `typed` at the password prompt.
pub(crate) fn at_terminal(typed: &str, program: &Command) -> Command {
    let mut command = Command::new(installed("venv/bin/python"));
    command.arg(script_path("typed.py")).arg(typed).arg(program.get_program()).args(program.get_args());
    let set = program.get_envs().filter_map(|(name, value)| Some((name, value?)));
    command.envs(set).stdin(Stdio::null());
    command
}

/// Returns a command for a script of tests/clients, run by Node.js with node-postgres and postgres.js.
pub(crate) fn node(server: &ConnectTarget, script: &str) -> Command {
    let mut command = Command::new("node");
    command.arg(script_path(script)).env("NODE_PATH", installed("node/node_modules"));
    with_environment(command, server)
}

/// Returns a command that logs in with pgjdbc, and prints the role. Further arguments are further URLs.
pub(crate) fn jdbc(url: &str) -> Command {
    let mut command = java("LogIn.java");
    command.arg(url);
    command
}

/// Returns a command for a program of tests/clients, run by Java with pgjdbc.
pub(crate) fn java(source: &str) -> Command {
    tier::require_interop();
    let mut command = Command::new("java");
    command.args(["-XX:TieredStopAtLevel=1", "-cp", "/usr/share/java/postgresql.jar"]);
    command.arg(script_path(source)).stdin(Stdio::null());
    command
}

/// Returns a command for a script of tests/clients/applications, which is ended after five minutes.
pub(crate) fn application(server: &ConnectTarget, script: &str) -> Command {
    let root = installed("applications");
    let interpreter = if script.ends_with(".py") { root.join("venv/bin/python") } else { "node".into() };
    let mut command = Command::new("timeout");
    command.args(["--verbose", "5m"]).arg(interpreter).arg(script_path("applications").join(script));
    command.env("NODE_PATH", root.join("node/node_modules"));
    with_environment(command, server)
}

fn client(program: &str, server: &ConnectTarget) -> Command {
    with_environment(Command::new(pg_bin().join(program)), server)
}

/// Passes the target in libpq's environment variables, which all clients here use.
pub(crate) fn with_environment(mut command: Command, server: &ConnectTarget) -> Command {
    command.env("PGHOST", &server.host).env("PGPORT", server.port.to_string());
    command.env("PGUSER", &server.user).env("PGDATABASE", &server.database);
    command.env("PGCONNECT_TIMEOUT", "30").env_remove("PGPASSWORD").stdin(Stdio::null());
    command
}

/// Returns the directory of PostgreSQL's client programs.
///
/// `scripts/cluster` chooses the server with the same shell function. Both must have the same version, because `pg_dump`
/// refuses a newer server.
pub(crate) fn pg_bin() -> &'static Path {
    static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();
    DIRECTORY.get_or_init(|| {
        let common = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/common");
        let found = run(Command::new("bash").args(["-c", ". \"$0\" && pg_bin", common]));
        assert!(found.ok, "PostgreSQL is not installed: run scripts/need server\n{}", found.err);
        found.out.trim_end().into()
    })
}

pub(crate) fn script_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients").join(name)
}

/// Returns the path of something that `scripts/need` has installed in cargo's target directory.
#[track_caller]
pub(crate) fn installed(name: &str) -> PathBuf {
    tier::require_interop();
    let path = target_dir().join(name);
    let group =
        ["applications", "suites"].into_iter().find(|group| name.starts_with(group)).unwrap_or("interop");
    assert!(path.exists(), "{} is missing: run scripts/need {group}", path.display());
    path
}

pub(crate) fn target_dir() -> &'static Path {
    Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap()
}
