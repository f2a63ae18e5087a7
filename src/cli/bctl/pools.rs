//! `bctl pools`: how full each pool is.

use serde_json::Value;

use super::api::Api;
use super::failure::Failure;
use super::lists::POOL_USAGE;
use super::output::Output;
use super::report::{format_list, objects};

/// Prints the clients and connections of each pool.
pub(super) fn usage(api: &mut Api<'_>, out: Output) -> Result<(), Failure> {
    let answer = api.get(POOL_USAGE.path)?;
    out.print_report(&answer, |format| {
        let mut pools = objects(&answer.value, POOL_USAGE.key);
        for pool in &mut pools {
            let nodes: Vec<String> = objects(pool, "nodes").iter().filter_map(format_node).collect();
            if let Some(shown) = pool.get_mut("nodes") {
                *shown = nodes.join("; ").into();
            }
        }
        format_list(&pools, &POOL_USAGE, format)
    });
    Ok(())
}

/// Describes the connections of a pool to a node; `None` if there are none.
fn format_node(usage: &Value) -> Option<String> {
    let [node, used, pinned, idle] =
        ["node", "used", "pinned", "idle"].map(|key| usage[key].as_u64().unwrap_or(0));
    let in_use = used.saturating_add(pinned);
    if in_use == 0 && idle == 0 {
        return None;
    }
    let limit = usage["allowed"].as_u64().map(|allowed| format!(" of {allowed}")).unwrap_or_default();
    let mut text = format!("node {node}: {in_use}{limit} in use");
    if pinned > 0 {
        text += &format!(" ({pinned} pinned)");
    }
    if idle > 0 {
        text += &format!(", {idle} idle");
    }
    Some(text)
}
