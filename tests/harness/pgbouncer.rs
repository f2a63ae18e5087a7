//! A real pgbouncer for comparisons.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::{Client, ConnectTarget, ports, process, tier, wait};

/// The process, killed when dropped.
pub(crate) struct Pgbouncer {
    child: Child,
    pub(crate) port: u16,
    pub(crate) ini: PathBuf,
    _dir: tempfile::TempDir,
}

impl Pgbouncer {
    /// Starts a program with `files` next to its configuration, which must end in the section `pgbouncer`.
    pub(crate) fn start(program: &Path, text: &str, files: &[(&str, &str)]) -> Pgbouncer {
        tier::require_interop();
        let (dir, port) = (process::server_dir("pgbouncer"), ports::free());
        let (ini, sockets) = (dir.path().join("pgbouncer.ini"), dir.path().display());
        process::write(
            &ini,
            format!("{text}\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir = {sockets}\n"),
        );
        files.iter().for_each(|(name, text)| process::write(&dir.path().join(name), text));
        let mut command = Command::new(program);
        // pgbouncer refuses to run as root.
        if nix::unistd::Uid::effective().is_root() {
            command.args(["-u", "postgres"]);
        }
        command.arg(&ini).current_dir(dir.path()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.spawn().expect("pgbouncer; run scripts/need interop");
        wait::until_true("pgbouncer to listen", || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok());
        Pgbouncer { child, port, ini, _dir: dir }
    }

    /// Connects to the console as `boss`.
    pub(crate) fn console(&self) -> Client {
        let [host, user, database] = ["127.0.0.1", "boss", "pgbouncer"].map(str::to_owned);
        Client::connect(&ConnectTarget { host, port: self.port, user, database })
    }
}

impl Drop for Pgbouncer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
