//! Passes the weights that operators have set to the new program, before that serves its first read.

use serde::{Deserialize, Serialize};

use crate::admin::Weight;
use crate::config::Config;
use crate::shm::Segment;
use crate::sys::inherited_fds;
use crate::types::NodeId;

/// Environment variable with a list of [`NodeWeight`].
pub(super) const VARIABLE: &str = "PGBALANCER_WEIGHTS";

#[derive(Serialize, Deserialize)]
struct NodeWeight {
    /// Host, port and `backend_weight`. As in a reload, another `backend_weight` ends the operator's weight.
    node: String,
    weight: f64,
}

fn nodes(config: &Config) -> impl Iterator<Item = (NodeId, String)> {
    config.backends().into_iter().map(|it| (it.id, format!("{} {} {}", it.hostname, it.port, it.weight)))
}

/// Returns the value of `VARIABLE`.
pub(super) fn export(segment: &Segment, config: &Config) -> String {
    let weights =
        nodes(config).filter_map(|(id, node)| Some(NodeWeight { node, weight: segment.nodes.weight(id)? }));
    serde_json::to_string(&weights.collect::<Vec<_>>()).unwrap_or_default()
}

/// Takes the weights of the old program, if this is an upgrade.
pub(in crate::supervisor) fn inherit(segment: &Segment, config: &Config) {
    let Some(json) = inherited_fds::take_variable(VARIABLE) else { return };
    let weights: Vec<NodeWeight> = serde_json::from_str(&json.to_string_lossy()).unwrap_or_else(|error| {
        crate::log!(Warning, "upgrade: could not read the weights of the old program: {error}");
        Vec::new()
    });
    for (id, node) in nodes(config) {
        if let Some(Ok(weight)) = weights.iter().find(|it| it.node == node).map(|it| Weight::new(it.weight)) {
            segment.nodes.set_weight(id, Some(weight.value()));
        }
    }
}
