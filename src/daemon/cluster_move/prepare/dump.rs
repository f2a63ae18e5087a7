//! Copies roles and schemas with `pg_dumpall`, `pg_dump` and `psql`.
//!
//! Dumps contain password hashes and the passwords of foreign servers. So they stay in memory, the new server logs none of
//! their statements, and errors do not quote them. The programs get their own password in the environment.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, thread};

use super::Database;
use crate::cluster_move::compare::STANDBY_ROLES;
use crate::cluster_move::findings::list;
use crate::cluster_move::servers::{Clusters, MAIN, MoveServer, NO_LOGGING};
use crate::cluster_move::{Mover, Outcome, POLL_INTERVAL};
use auth::pgclient::conninfo;
use state::config::RequireAuth;

/// Characters of a program's error output that the report shows.
const MAX_ERROR: usize = 2000;

/// Newer servers have further keywords, so all names are quoted.
const QUOTE: &str = "--quote-all-identifiers";

/// From PostgreSQL 16 on, the grantor of a role needs ADMIN OPTION, unless it is the first superuser of its cluster.
const INVALID_GRANTORS: &str = "SELECT rolname FROM pg_roles WHERE rolname !~ '[\"'']' AND oid IN (SELECT grantor FROM pg_auth_members) \
    AND (oid = 10 OR current_setting('server_version_num')::int < 160000)";

/// Directory of PostgreSQL's client programs.
pub(super) struct Programs(PathBuf);

impl Programs {
    /// Finds the newest programs that can read the old cluster and write SQL that the new one accepts.
    pub(super) fn find(old: usize, new: usize) -> Outcome<Programs> {
        let versions = old..=new.max(old);
        let packaged = versions
            .clone()
            .flat_map(|it| [format!("/usr/lib/postgresql/{it}/bin"), format!("/usr/pgsql-{it}/bin")]);
        let path = env::var_os("PATH").unwrap_or_default();
        let found = env::split_paths(&path)
            .chain(packaged.map(PathBuf::from))
            .filter(|bin| {
                bin.is_absolute() && ["pg_dumpall", "psql"].iter().all(|name| bin.join(name).exists())
            })
            .filter_map(|bin| Some((version_in(&bin).filter(|it| versions.contains(it))?, bin)))
            .max_by_key(|(version, _)| *version);
        found.map(|(_, bin)| Programs(bin)).ok_or_else(|| {
            format!(
                "could not find pg_dump, pg_dumpall and psql of PostgreSQL {old} to {0}: install postgresql-client-{0} \
                 on the host of pgbalancer; nothing was changed",
                versions.end()
            )
        })
    }
}

/// Reads the major version from a line such as `pg_dump (PostgreSQL) 18.1`.
fn version_in(bin: &Path) -> Option<usize> {
    let output = Command::new(bin.join("pg_dump")).arg("--version").output().ok()?;
    String::from_utf8_lossy(&output.stdout)
        .split(|it: char| !it.is_ascii_digit())
        .find_map(|it| it.parse().ok())
}

/// Quotes a name as the dumps do.
pub(super) fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

impl Mover {
    /// Returns a script that gives the new cluster the roles of the old one.
    pub(super) fn dump_roles(&mut self, programs: &Programs, clusters: &mut Clusters) -> Outcome<String> {
        // An empty script tests the login. pg_dumpall does not tell why it could not connect.
        self.run_script(programs, &clusters.old, &[])?;
        let mut command = self.command(programs, "pg_dumpall", &clusters.old, MAIN)?;
        command.args([
            "--roles-only",
            "--encoding=UTF8",
            QUOTE,
            "--database",
            clusters.old.database_name(MAIN),
        ]);
        let script = String::from_utf8(self.run_program(command, &[])?);
        let mut script = script.map_err(|_| "the names or settings of roles are not valid UTF-8")?;
        let mut replaced = Vec::new();
        let kept = clusters.new.column(MAIN, STANDBY_ROLES)?;
        for [name, quoted] in
            clusters.new.rows(MAIN, "SELECT rolname, oid::regrole FROM pg_roles ORDER BY 1")?
        {
            let statement = format!("\nCREATE ROLE {};\n", identifier(&name));
            if script.contains(&statement) && !kept.contains(&quoted) {
                replaced.push(name);
            }
            script = script.replacen(&statement, "\n", 1);
        }
        for name in clusters.old.column(MAIN, INVALID_GRANTORS)? {
            script = script.replace(&format!(" GRANTED BY {};\n", identifier(&name)), ";\n");
        }
        let passwords = format!(
            "SELECT format('ALTER ROLE %I PASSWORD %L;', rolname, rolpassword) FROM pg_authid WHERE oid IN ({STANDBY_ROLES})"
        );
        script += &clusters.new.column(MAIN, &passwords)?.concat();
        self.say(format!(
            "Roles of both clusters get the attributes and passwords of the old one: {}",
            list(&replaced)
        ));
        Ok(format!("BEGIN;\n{script}\nCOMMIT;\n"))
    }

    /// Creates the roles, the databases and their objects in the new cluster.
    pub(super) fn copy_definitions(
        &mut self,
        programs: &Programs,
        clusters: &mut Clusters,
        roles: &str,
        databases: &[Database],
    ) -> Outcome {
        self.say(format!("Copying the roles with the programs in {}", programs.0.display()));
        self.run_script(programs, &clusters.new, roles.as_bytes())?;
        for Database { name, existed, .. } in databases {
            self.say(format!("Database {name}: copying the schema"));
            let mut command = self.command(programs, "pg_dump", &clusters.old, name)?;
            // Only --create includes the owner, the privileges and the settings of a database.
            command.args(["--schema-only", "--create", "--no-subscriptions", QUOTE]);
            let mut script = self.run_program(command, &[])?;
            if *existed && let Some(at) = memchr::memmem::find(&script, b"\nCREATE DATABASE ") {
                script.splice(at..=at, *b"\n-- ");
            }
            self.run_script(programs, &clusters.new, &script)?;
        }
        Ok(())
    }

    fn run_script(&mut self, programs: &Programs, server: &MoveServer, script: &[u8]) -> Outcome {
        let mut command = self.command(programs, "psql", server, MAIN)?;
        command.args(["--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1", "--set=VERBOSITY=terse"]);
        // As options, the settings outlast each \connect of the script.
        let settings =
            format!("{NO_LOGGING}; {}; SET default_transaction_read_only = off", super::NO_TRIGGERS);
        command.env("PGOPTIONS", settings.replace("SET ", "-c ").replace(" = ", "=").replace(';', ""));
        self.run_program(command, script).map(drop)
    }

    /// Returns a command that logs in as the move does, whatever the environment of pgbalancer tells libpq.
    fn command(
        &self,
        programs: &Programs,
        name: &str,
        server: &MoveServer,
        database: &str,
    ) -> Outcome<Command> {
        let mut command = Command::new(programs.0.join(name));
        command
            .env_clear()
            .envs(env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"PG")));
        command.args([
            "--no-password",
            "--dbname",
            &conninfo::text(server.libpq_settings(database).into_iter()),
        ]);
        // libpq would take certificates and passwords from there, and fails if it may not read the directory.
        command.env("HOME", "/nonexistent");
        if let Some(methods) = RequireAuth::for_libpq(&self.context.config.backend_require_auth) {
            command.env("PGREQUIREAUTH", methods);
        }
        if let Some(password) = server.password()? {
            command.env("PGPASSWORD", &*password);
        }
        Ok(command)
    }

    /// Runs a program with this input, and returns its output. An interrupt kills it.
    fn run_program(&mut self, mut command: Command, input: &[u8]) -> Outcome<Vec<u8>> {
        let name = command.get_program().to_string_lossy().into_owned();
        let failed = |error: io::Error| format!("could not run {name}: {error}");
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        let pipes = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let [output, errors] = thread::scope(|scope| {
            // A program that stops reading tells the reason itself.
            scope.spawn(|| pipes.0.map(|mut pipe| pipe.write_all(input)));
            let readers = [scope.spawn(|| read_all(pipes.1)), scope.spawn(|| read_all(pipes.2))];
            while matches!(child.try_wait(), Ok(None)) {
                self.receive(POLL_INTERVAL);
                if self.check_interrupt().is_err() {
                    _ = child.kill();
                }
            }
            readers.map(|reader| reader.join().unwrap_or_else(|_| Err(io::ErrorKind::BrokenPipe.into())))
        });
        let status = child.wait().map_err(failed)?;
        self.check_interrupt()?;
        if status.success() {
            return output.map_err(failed);
        }
        let errors = errors.map_err(failed)?;
        let errors = String::from_utf8_lossy(&errors);
        let lines: Vec<&str> =
            errors.lines().filter(|it| !it.starts_with("WARNING:") && !it.starts_with("NOTICE:")).collect();
        Err(format!("{name} failed ({status}): {:.MAX_ERROR$}", lines.join(" ")))
    }
}

fn read_all(pipe: Option<impl Read>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    pipe.ok_or(io::ErrorKind::BrokenPipe)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}
