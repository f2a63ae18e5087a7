//! Runs `pgbalancer rejoin` on the hosts of a hardened cluster, as doc/rejoin.md sets it up.

use std::path::Path;
use std::process::Command;

use super::balancer::Conf;
use super::cluster::Node;
use super::{Cluster, process, tools};

const TOKEN: &str = "token_of_the_servers_with_32_bytes";

/// Opens the REST API to the servers of `prepare`.
pub(crate) fn admit_servers(conf: Conf) -> Conf {
    conf.set("rest_api_listen_addresses", "'*'").set("rest_api_server_token", TOKEN)
}

/// Gives the servers their token, and creates the role for pg_rewind with the statements of the document.
pub(crate) fn prepare(cluster: &Cluster) {
    let setup = serde_json::json!({ "instances": [], "token": TOKEN, "login": "" });
    for node in &cluster.nodes {
        let directory = node.data().with_extension("rejoin");
        tools::run(process::as_server_user(Path::new("mkdir")).arg("-p").arg(&directory)).succeeded();
        process::write(&directory.join("rejoin.json"), setup.to_string());
    }
    let block = include_str!("../../doc/rejoin.md").split("```sql").nth(1).unwrap();
    cluster.prepare("postgres", block.split("```").next().unwrap());
}

impl Node {
    /// Returns a shell that runs a command line as root on the host of the server, and finds `pgbalancer`.
    pub(crate) fn shell(&self, line: &str) -> Command {
        let programs = Path::new(env!("CARGO_BIN_EXE_pgbalancer")).parent().unwrap();
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("PATH={}:$PATH; exec {line}", programs.display()));
        process::launched_by(&self.launcher, shell)
    }

    /// Returns the command for this server, with the login of `prepare`.
    pub(crate) fn rejoin(&self, options: &str) -> Command {
        let login = format!(
            "user=rewinder password=change-me sslmode=verify-full sslrootcert={}/ca.crt",
            self.dir.display()
        );
        self.shell(&format!("pgbalancer rejoin -D {} --login '{login}' {options}", self.data().display()))
    }
}
