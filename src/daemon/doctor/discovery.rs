//! The source of `backend_discovery`: whether it answers, and names any server.

use super::Problem;
use crate::discovery;
use crate::supervisor::{self, Launch};
use auth::pool_passwd;
use state::config::Config;

/// Asks the source for the nodes. Before the first start the configuration has none, so it gets these for the other checks.
pub(super) fn examine(launch: &Launch, config: &mut Config) -> Option<Problem> {
    if !config.has_external_manager() {
        return None;
    }
    let files = supervisor::files(launch, config);
    let (passwords, _) = pool_passwd::load(files.pool_passwd.as_deref(), &files.key);
    let source = config.backend_discovery.word();
    let text = match discovery::find_nodes(config, &passwords) {
        Err(error) => format!("could not get the nodes from {source}: {error}"),
        Ok(nodes) if nodes.is_empty() => format!("{source} names no server that is running"),
        Ok(nodes) => {
            if config.backends().is_empty() {
                config.replace_nodes(&nodes);
            }
            return None;
        }
    };
    let conf = launch.config_path.display();
    Some(Problem::new(text, format!("correct backend_discovery_addresses in {conf}, or start the cluster")))
}
