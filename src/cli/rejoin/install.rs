//! `--install`: prepares a server for rejoining without a person, from the file that `init --superuser` has written.
//!
//! The owner of the server changes its files. Root only turns the drop-in on, and takes nothing but the name of the service from it.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::unistd::User;
use serde::{Deserialize, Serialize};

use super::server::{AUTO_CONF, LocalServer, output};
use super::{Options, Result, ask_instances, failed, is_own_node, own_command, saved, say};
use super::{others, primary::Primary};
use crate::base::sys::{file, other_process};

const MAX_SETUP_BYTES: u64 = 64 << 10;

/// What a server needs to find and to follow the primary. Options of the command override it.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::cli) struct Setup {
    /// As `-H`.
    pub(in crate::cli) instances: Vec<String>,
    /// `rest_api_server_token`.
    pub(in crate::cli) token: String,
    /// As `--login`, with the password.
    pub(in crate::cli) login: String,
}

impl Setup {
    /// Its name beside `pgbalancer.conf`, and in a data directory.
    pub(in crate::cli) const FILE: &str = "rejoin.json";

    /// Returns `None` if the directory has no such file.
    ///
    /// # Errors
    /// The file cannot be read, or is invalid.
    pub(in crate::cli) fn load(directory: &Path) -> Result<Option<Setup>> {
        let path = directory.join(Setup::FILE);
        let file = saved::if_exists(fs::File::open(&path)).map_err(failed("read", &path))?;
        file.map(|file| Setup::read(file).map_err(|why| format!("{}: {why}", path.display()))).transpose()
    }

    fn read(source: impl Read) -> Result<Setup> {
        serde_json::from_reader(source.take(MAX_SETUP_BYTES))
            .map_err(|error| format!("expected the {} of pgbalancer init --superuser: {error}", Setup::FILE))
    }

    pub(in crate::cli) fn to_text(&self) -> String {
        format!("{:#}\n", serde_json::json!(self))
    }

    pub(super) fn fill(&self, options: &mut Options) {
        if options.instances.is_empty() {
            options.instances.clone_from(&self.instances);
            options.token = Some(self.token.clone());
        }
        if options.login.is_empty() {
            options.login.clone_from(&self.login);
        }
    }
}

/// Tests and stores the setup from standard input, and sets the parameters. Prints the name of the service, if there is one.
pub(super) fn prepare_server(options: &mut Options, server: &LocalServer) -> Result<()> {
    let setup = Setup::read(io::stdin())?;
    setup.fill(options);
    let pid = server.postmaster()?.ok_or("the server must be running")?;
    let report = ask_instances(options, server)
        .map_err(|why| format!("could not ask pgbalancer, which must be running: {why}"))?;
    let (own, rest): (Vec<_>, Vec<_>) =
        report.nodes.iter().partition(|node| is_own_node(options, server, node));
    if own.is_empty() {
        return Err(
            "no node has an address of this host: add --name here and to REJOIN_OPTIONS (doc/rejoin.md)"
                .to_owned(),
        );
    }
    for node in rest {
        if let Err(why) = Primary::connect(server, others::address_of(node), &options.login, true) {
            say(&format!("still missing: the login for pg_rewind on node {}: {why}", node.id));
        }
    }
    others::remember(server, &report);
    let path = server.data.join(Setup::FILE);
    file::replace_durably(&path, setup.to_text().as_bytes(), 0o600).map_err(failed("write", &path))?;
    say(&format!("wrote {}", path.display()));
    if let Some(name) = &options.cluster {
        say(&format!("still missing: --cluster={name} in REJOIN_OPTIONS (doc/rejoin.md)"));
    }
    set_parameters(server)?;
    match other_process::service(pid).filter(|name| is_server_unit(name)) {
        Some(unit) => writeln!(io::stdout(), "{unit}")
            .map_err(|error| format!("could not print the service: {error}"))?,
        None => {
            say("still missing: this is no service of systemd; start it from now on as doc/rejoin.md shows")
        }
    }
    Ok(())
}

/// A rewind needs the WAL since the last common checkpoint on both servers. Unlike a slot, `wal_keep_size` cannot fill a disk.
fn set_parameters(server: &LocalServer) -> Result<()> {
    let mut lines = Vec::new();
    if server.setting("wal_log_hints")? != "on" {
        lines.push("wal_log_hints = 'on'".to_owned());
    }
    if server.setting("wal_keep_size")? == "0" {
        lines.push(format!("wal_keep_size = '{}MB'", server.setting("max_wal_size")?));
    }
    let path = server.data.join(AUTO_CONF);
    let mut text = saved::if_exists(fs::read(&path)).map_err(failed("read", &path))?.unwrap_or_default();
    for line in lines {
        say(&format!("setting {line}"));
        text.extend(format!("\n{line}\n").bytes());
    }
    saved::write(&server.data, AUTO_CONF, &text)
}

fn is_server_unit(name: &str) -> bool {
    name.starts_with("postgresql")
        && name.ends_with(".service")
        && name.chars().all(|it| it.is_ascii_alphanumeric() || "@-_.".contains(it))
}

/// Lets the owner run [`prepare_server`], and links the drop-in. Needs root.
pub(super) fn prepare_service(options: &Options, owner: &User) -> Result<()> {
    let mut command = own_command(owner)?;
    command.uid(owner.uid.as_raw()).gid(owner.gid.as_raw()).stdin(Stdio::inherit()).stderr(Stdio::inherit());
    let unit = output(&mut command)?;
    if !is_server_unit(&unit) {
        return Ok(());
    }
    let name = if unit.contains('@') { "rejoin-debian.conf" } else { "rejoin-rpm.conf" };
    let source = Path::new("/usr/share/pgbalancer").join(name);
    source.metadata().map_err(failed("find", &source))?;
    let directory = Path::new("/etc/systemd/system").join(format!("{unit}.d"));
    let link = directory.join(name);
    if !link.exists() {
        fs::create_dir_all(&directory)
            .and_then(|()| symlink(&source, &link))
            .map_err(failed("create", &link))?;
    }
    output(Command::new("systemctl").arg("daemon-reload"))?;
    // An earlier watch has the old setup. With a pattern, it is no error that there is none.
    output(
        Command::new("systemctl").args(["stop", &format!("pgbalancer-watch-{}*", unit.replace('@', ""))]),
    )?;
    if options.restart {
        output(Command::new("systemctl").args(["restart", &unit]))?;
        say(&format!("{unit} has restarted with the drop-in"));
    } else {
        say(&format!("still missing: systemctl restart {unit}"));
    }
    Ok(())
}
