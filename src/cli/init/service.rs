//! `init` for a further cluster: its ports and its certificate come from the main file.

use std::path::{Path, PathBuf};

use base::sys::shell::quote_if_needed;
use state::config::{self, Config};

/// Start of the file of a further cluster.
pub(super) const FIRST_LINES: &str = "\
# Written by `pgbalancer init`. The main file has the ports and the certificate: doc/clusters.md
profile = recommended
";

/// The service that gets a further cluster.
pub(super) struct Service {
    pub(super) main: Config,
    main_path: PathBuf,
    cluster: String,
}

impl Service {
    /// Returns the service if `path` is the file of a further cluster.
    pub(super) fn find(path: &Path) -> Result<Option<Service>, String> {
        let Some((main_path, cluster)) = config::find_main_file(path) else { return Ok(None) };
        let main = crate::usage::load_tool_config(&main_path)?;
        Ok(Some(Service { main, main_path, cluster }))
    }

    /// Returns the steps after which the service runs the cluster with the configuration `own`.
    pub(super) fn next_steps(&self, own: &Config) -> String {
        let Service { main, cluster, .. } = self;
        let path = self.main_path.display();
        let mut lines = String::new();
        if main.databases_of(cluster).is_empty() {
            let row = main.database_name.ids().max().map_or(0, |last| last + 1);
            lines += &format!(
                "    database_name{row} = 'DATABASE'\n    database_cluster{row} = {}\n",
                config::quote(cluster)
            );
            if row == 0 && !main.backends().is_empty() {
                lines += "    database_name1 = '*'    # all other names stay where they are\n";
            }
        }
        let needs_api = !own.rest_api_server_token.is_empty() && !main.has_remote_rest_api();
        if needs_api {
            lines += "    rest_api_enabled = on\n    rest_api_listen_addresses = '*'    # the servers ask for their primary\n";
            if main.offers_tls() && !main.rest_api_ssl {
                lines += "    rest_api_ssl = on\n";
            }
            if main.rest_api_server_token.is_empty() {
                lines += "    rest_api_server_token = 'SECRET'    # a new one; without it, all hosts may read the metrics\n";
            }
        }
        let edit = if lines.is_empty() { lines } else { format!("\nAdd to {path}:\n\n{lines}") };
        let command = if main.inbox_directory().exists() && !needs_api { "reload" } else { "--upgrade" };
        format!(
            "{edit}\nStart the service, or if it runs:\n\n    pgbalancer -f {} {command}\n\nThen check it:\n\n    bctl --cluster {cluster} status",
            quote_if_needed(&path)
        )
    }
}
