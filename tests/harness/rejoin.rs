//! Runs `pgbalancer rejoin` on the hosts of a hardened cluster, as doc/rejoin.md sets it up.

use std::process::Command;

use super::cluster::Node;
use super::{Cluster, process};

/// Creates the role for pg_rewind with the statements of the document.
pub(crate) fn create_role(cluster: &Cluster) {
    let block = include_str!("../../doc/rejoin.md").split("```sql").nth(1).unwrap();
    cluster.prepare("postgres", block.split("```").next().unwrap());
}

impl Node {
    /// Returns a shell that runs a command line as root on the host of the server, and finds `pgbalancer`.
    pub(crate) fn shell(&self, line: &str) -> Command {
        let programs = std::path::Path::new(env!("CARGO_BIN_EXE_pgbalancer")).parent().unwrap();
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("PATH={}:$PATH; exec {line}", programs.display()));
        process::launched_by(&self.launcher, shell)
    }

    /// Returns the command for this server, with the login of `create_role`.
    pub(crate) fn rejoin(&self, options: &str) -> Command {
        let login = format!(
            "user=rewinder password=change-me sslmode=verify-full sslrootcert={}/ca.crt",
            self.dir.display()
        );
        self.shell(&format!("pgbalancer rejoin -D {} --login '{login}' {options}", self.data().display()))
    }
}
