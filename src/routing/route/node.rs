//! Chooses the node for reads: drawn by weight, then checked against the replication delay.
//!
//! The random number is an argument, so that a draw can be repeated.

use super::adaptive::Candidate;
use super::{Mode, Preference, Reason, RouteConfig};
use base::types::NodeId;
use state::config::RedirectTo;
use state::view::{ClusterView, NodeView};

/// Draws one of the nodes that the filter accepts, by a number in 0..1; `None` if there is none.
pub type Draw<'a> = &'a mut dyn FnMut(f64, &dyn Fn(&NodeView) -> bool) -> Option<NodeId>;

/// Draws the load balance node; `random` is in 0..1. `None` if no node is usable.
///
/// A redirect preference gets its share of the draws. The rest goes to the other nodes, and so does
/// everything while the preferred node is not usable. If no node has a weight, the main node serves.
/// Suspect nodes are not drawn. A preference for the primary still applies, because its reads may need the newest data.
pub fn choose_balance_node(
    cluster: &ClusterView,
    config: &RouteConfig,
    preference: Option<Preference>,
    random: f64,
    draw: Draw<'_>,
) -> Option<NodeId> {
    if config.mode == Mode::Raw {
        return cluster.main;
    }
    if !config.load_balance {
        return cluster.default_node();
    }
    let random = random.clamp(0.0, 1.0);
    let draw = &mut |random: f64, is_allowed: &dyn Fn(&NodeView) -> bool| {
        draw(random, &|node| is_allowed(node) && !cluster.is_suspect(node.id))
    };
    let preferred = preference.and_then(|preference| draw_preferred(cluster, preference, random, draw));
    let fallback = || {
        let main = cluster.main?;
        match cluster.default_node() {
            Some(node) if cluster.is_suspect(main) => Some(node),
            _ => Some(main),
        }
    };
    preferred.or_else(|| draw(random, &|_| true)).or_else(fallback)
}

/// Chooses a load balance node with [`choose_balance_node`], drawing by the weights of the nodes.
pub fn choose_by_weight(
    cluster: &ClusterView,
    config: &RouteConfig,
    preference: Option<Preference>,
    random: f64,
) -> Option<NodeId> {
    if is_drawn_by_weight_alone(cluster, config, preference) {
        draw_by_weight(cluster, random, &|_| true).or(cluster.main)
    } else {
        choose_balance_node(cluster, config, preference, random, &mut |random, is_allowed| {
            draw_by_weight(cluster, random, is_allowed)
        })
    }
}

/// True in the usual case, in which no rule restricts the draw.
#[inline]
fn is_drawn_by_weight_alone(
    cluster: &ClusterView,
    config: &RouteConfig,
    preference: Option<Preference>,
) -> bool {
    config.mode != Mode::Raw && config.load_balance && preference.is_none() && cluster.suspects.is_empty()
}

/// True if a session may keep its load balance node: [`choose_balance_node`] could still draw it.
///
/// Otherwise the node has only stood in for another one, or roles or weights have changed since the draw.
pub fn may_keep_balance_node(
    cluster: &ClusterView,
    config: &RouteConfig,
    preference: Option<Preference>,
    node: NodeId,
) -> bool {
    if is_drawn_by_weight_alone(cluster, config, preference)
        && cluster.node(node).is_some_and(NodeView::shares_reads)
    {
        return true;
    }
    // A preference may refer to roles, which are not known without a primary.
    if preference.is_some() && cluster.primary.is_none() {
        return !cluster.is_suspect(node);
    }
    // The draw is repeated with a bias for `node`, so that the rules exist only in `choose_balance_node`.
    let draw_it_if_possible = &mut |random: f64, is_allowed: &dyn Fn(&NodeView) -> bool| {
        cluster
            .node(node)
            .filter(|view| view.shares_reads() && is_allowed(view))
            .map(|view| view.id)
            .or_else(|| draw_by_weight(cluster, random, is_allowed))
    };
    // One number within the share of a preference, and one outside of it.
    [0.0, 1.0].into_iter().any(|random| {
        choose_balance_node(cluster, config, preference, random, draw_it_if_possible) == Some(node)
    })
}

/// True if a redirect list applies, or the primary has the weight 0. While there is no primary, any node may have been it.
pub fn are_reads_directed(cluster: &ClusterView, preference: Option<Preference>) -> bool {
    let may_be_primary =
        |node: &NodeView| cluster.primary.map_or(!node.is_removed, |primary| primary == node.id);
    preference.is_some() || cluster.nodes.iter().any(|node| may_be_primary(node) && node.weight <= 0.0)
}

/// Draws a node by a redirect preference; `None` if the preferred node is not usable.
fn draw_preferred(
    cluster: &ClusterView,
    Preference { to, weight }: Preference,
    random: f64,
    draw: Draw<'_>,
) -> Option<NodeId> {
    // After this decision the rest of the random number is uniform in 0..1 again.
    let (use_preferred, rest) = if random < weight || weight >= 1.0 {
        (true, random / weight)
    } else {
        (false, (random - weight) / (1.0 - weight))
    };
    let usable = |id: NodeId| cluster.node(id).is_some_and(|node| node.usable);
    let writer = cluster.default_node().filter(|id| usable(*id));
    let node = match to {
        RedirectTo::Node(id) => {
            if !usable(id) || (Some(id) != writer && cluster.is_suspect(id)) {
                return None;
            }
            id
        }
        RedirectTo::Primary => writer?,
        RedirectTo::Standby => {
            let standby = draw(rest, &|node| Some(node.id) != writer);
            let writer = writer.filter(|id| !cluster.is_suspect(*id));
            return if use_preferred { standby } else { writer.or(standby) };
        }
    };
    if use_preferred { Some(node) } else { draw(rest, &|other| other.id != node).or(Some(node)) }
}

/// Draws one of the usable nodes that `is_allowed` accepts, by weight; `None` if none has a weight.
#[inline(always)]
pub fn draw_by_weight(
    cluster: &ClusterView,
    random: f64,
    is_allowed: &dyn Fn(&NodeView) -> bool,
) -> Option<NodeId> {
    let candidates = || cluster.nodes.iter().filter(|node| node.shares_reads() && is_allowed(node));
    let total: f64 = candidates().map(|node| node.weight).sum();
    let mut left = random * total;
    for node in candidates() {
        if left < node.weight {
            return Some(node.id);
        }
        left -= node.weight;
    }
    // Rounding can leave a small remainder after the last candidate.
    candidates().next_back().map(|node| node.id)
}

/// Returns the usable nodes that `is_allowed` accepts, have a weight and are within the delay thresholds.
pub fn candidates<'a>(
    cluster: &'a ClusterView,
    config: &'a RouteConfig,
    is_allowed: &'a dyn Fn(&NodeView) -> bool,
) -> impl Iterator<Item = Candidate> + 'a {
    let eligible = move || cluster.nodes.iter().filter(|node| node.shares_reads() && is_allowed(node));
    let is_within = |node: &&NodeView| matches!(lag(cluster, node, config), Lag::Within);
    // With prefer_lower_delay_standby the share of lagging standbys goes to the other standbys only.
    let weight_factor = if config.prefer_lower_delay_standby {
        let standbys = || eligible().filter(|node| !node.is_primary);
        let weight = |sum: f64, node: &NodeView| sum + node.weight;
        standbys().fold(0.0, weight) / standbys().filter(is_within).fold(0.0, weight)
    } else {
        1.0
    };
    eligible().filter(is_within).map(move |node| Candidate {
        node: node.id,
        weight: if node.is_primary { node.weight } else { node.weight * weight_factor },
        relative_delay: relative_delay(node, config),
    })
}

/// True if there is a standby among the [`candidates`].
///
/// Otherwise the node must be drawn by weight, so that [`node_for_read`] tells why the read runs on the primary.
pub fn has_standby(cluster: &ClusterView, candidates: &[Candidate]) -> bool {
    candidates.iter().any(|candidate| Some(candidate.node) != cluster.primary)
}

/// Returns the node for a read: the load balance node, unless it is unusable or lags too far behind.
#[inline(always)]
pub fn node_for_read(cluster: &ClusterView, config: &RouteConfig, balance_node: NodeId) -> (NodeId, Reason) {
    let fallback = cluster.default_node().unwrap_or(balance_node);
    if config.mode == Mode::Raw {
        return (cluster.main.unwrap_or(balance_node), Reason::RawMode);
    }
    let Some(node) = cluster.node(balance_node).filter(|node| node.usable) else {
        return (fallback, Reason::NodeUnusable(balance_node));
    };
    let why = match lag(cluster, node, config) {
        Lag::Within => return (balance_node, Reason::BalanceNode),
        Lag::Over => Reason::DelayOver(balance_node),
        Lag::Unknown => Reason::DelayUnknown(balance_node),
    };
    // The standby lags, so the read would go to the default node. If that node is suspect, it may not answer, and
    // another standby is tried even without `prefer_lower_delay_standby`.
    if (config.prefer_lower_delay_standby || cluster.is_suspect(fallback))
        && let Some(better) = least_lagging_standby(cluster, config)
    {
        return (better, Reason::LowerDelay(balance_node));
    }
    (fallback, why)
}

enum Lag {
    Within,
    Over,
    Unknown,
}

/// Thresholds for a node's delay (0 if none) with its current delay, in bytes and in microseconds.
fn limits(node: &NodeView, config: &RouteConfig) -> [(u64, Option<u64>); 2] {
    if node.is_primary || config.mode != Mode::StreamingReplication {
        return [(0, None); 2];
    }
    [(config.delay_threshold, node.lag_bytes), (config.delay_threshold_micros, node.lag_micros)]
}

/// Replication delay relative to the threshold: 1 at the threshold; 0 if up to date or without one.
fn relative_delay(node: &NodeView, config: &RouteConfig) -> f32 {
    let part = |(limit, lag): (u64, Option<u64>)| match lag {
        Some(lag) if limit > 0 => lag as f32 / limit as f32,
        _ => 0.0,
    };
    limits(node, config).into_iter().map(part).fold(0.0, f32::max).min(1.0)
}

/// Compares the delay with each threshold that is set. An unknown delay does not count as within a threshold.
/// The exception is a suspect primary: no delay can be measured then, and the primary would not answer the read.
#[inline(always)]
fn lag(cluster: &ClusterView, node: &NodeView, config: &RouteConfig) -> Lag {
    let mut unknown = false;
    for (limit, lag) in limits(node, config) {
        match lag {
            _ if limit == 0 => {}
            Some(lag) if lag > limit => return Lag::Over,
            Some(_) => {}
            None => unknown = true,
        }
    }
    let is_primary_suspect = || cluster.primary.is_some_and(|primary| cluster.is_suspect(primary));
    if unknown && !config.quirks && !is_primary_suspect() { Lag::Unknown } else { Lag::Within }
}

/// Returns the standby with the lowest delay among those that may serve reads.
fn least_lagging_standby(cluster: &ClusterView, config: &RouteConfig) -> Option<NodeId> {
    cluster
        .nodes
        .iter()
        .filter(|node| node.shares_reads() && !node.is_primary && !cluster.is_suspect(node.id))
        .filter(|node| matches!(lag(cluster, node, config), Lag::Within))
        .min_by_key(|node| {
            if config.delay_threshold_micros > 0 {
                (node.lag_micros, node.lag_bytes)
            } else {
                (node.lag_bytes, None)
            }
        })
        .map(|node| node.id)
}
