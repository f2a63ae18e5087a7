//! Parameters that are valid one by one, but do not work together.

use super::Problem;
use crate::supervisor::Launch;
use base::sys::shell::quote_if_needed;
use state::config::{ClusteringMode, Config};

pub(super) fn problems(launch: &Launch, config: &Config) -> Vec<Problem> {
    let backends = config.backends();
    let conf = launch.config_path.display();
    let mut problems = Vec::new();
    let Some(last) = backends.last() else { return problems };
    if config.load_balance_mode && backends.iter().all(|backend| backend.weight <= 0.0) {
        let fix = format!("set backend_weight{} = 1 in {conf}", last.id);
        problems.push(Problem::new("no server has a weight, so reads are not balanced", fix));
    }
    let is_streaming = config.backend_clustering_mode == ClusteringMode::StreamingReplication;
    if is_streaming && backends.len() > 1 && config.sr_check_user.is_empty() {
        let fix = format!(
            "on the primary: CREATE ROLE pgbalancer LOGIN PASSWORD '...' IN ROLE pg_monitor; then set sr_check_user = \
             'pgbalancer' in {conf}, and store the password: pg_enc -m -p -f {} -u pgbalancer",
            quote_if_needed(&conf)
        );
        problems
            .push(Problem::new("sr_check_user is not set, so a change of the primary is not noticed", fix));
    }
    for (index, backend) in backends.iter().enumerate() {
        let address = (&backend.hostname, backend.port);
        if let Some(twin) = backends.iter().take(index).find(|other| (&other.hostname, other.port) == address)
        {
            let id = backend.id;
            let text = format!("the server is the same as that of node {}", twin.id);
            problems.push(Problem::of_node(
                id,
                text,
                format!("correct or remove backend_hostname{id} in {conf}"),
            ));
        }
    }
    problems
}
