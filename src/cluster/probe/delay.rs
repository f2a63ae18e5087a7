//! Replication delay of the standbys, from a round's answers or `replication_delay_source_cmd`.

use std::collections::BTreeMap;

use super::{CheckedNode, Replica, Rules};
use base::log::{Level, Line};
use base::types::NodeId;
use state::config::LogStandbyDelay;
use state::shm::Probe;

/// Output of `replication_delay_source_cmd`.
/// The delay of each node is in microseconds; `None` if the node is down.
pub type Delays = BTreeMap<NodeId, Option<u64>>;

#[derive(Default)]
pub(super) struct Delay<'a> {
    pub(super) bytes: Option<u64>,
    pub(super) micros: Option<u64>,
    pub(super) state: &'a str,
    pub(super) sync_state: &'a str,
}

/// Returns the replication delay of a node; empty if no primary is known.
pub(super) fn replication_delay<'a>(
    node: &CheckedNode,
    nodes: &'a [CheckedNode],
    primary: Option<NodeId>,
    rules: &Rules,
) -> Delay<'a> {
    let Some(primary) = nodes.iter().find(|other| Some(other.id()) == primary) else {
        return Delay::default();
    };
    if primary.id() == node.id() {
        return Delay { bytes: Some(0), micros: Some(0), ..Delay::default() };
    }
    let seen = measured_delay(node, primary);
    match &rules.external_delays {
        Some(given) => Delay { micros: given.get(&node.id()).copied().flatten(), ..seen },
        None => seen,
    }
}

fn measured_delay<'a>(node: &CheckedNode, primary: &'a CheckedNode) -> Delay<'a> {
    let Some(answer) = node.answer() else { return Delay::default() };
    let Some(primary) = primary.answer() else { return Delay::default() };
    // The nodes were not queried at exactly the same time, so a standby may seem to be ahead.
    let bytes = primary.lsn.zip(answer.lsn).map(|(written, replayed)| written.saturating_sub(replayed));
    let name = &node.backend.application_name;
    let named = |replica: &&Replica| !name.is_empty() && replica.application_name == *name;
    let Some(replica) = primary.replicas.iter().find(named) else {
        // The time is unknown, unless nothing is missing.
        return Delay { bytes, micros: bytes.filter(|bytes| *bytes == 0), ..Delay::default() };
    };
    // After the standby has caught up, PostgreSQL shows the last delay for a while, then null.
    let micros = if bytes == Some(0) { Some(0) } else { replica.lag_micros };
    Delay { bytes, micros, state: &replica.state, sync_state: &replica.sync_state }
}

/// Adds log messages about the delays of a round.
/// Delays from the command are logged by `note_given` instead.
pub(super) fn push_delay_messages(
    probes: &[(NodeId, Probe)],
    primary: Option<NodeId>,
    rules: &Rules,
    lines: &mut Vec<Line>,
) {
    let Some(primary) = primary else { return };
    if rules.external_delays.is_some() {
        return;
    }
    for (id, probe) in probes.iter().filter(|(id, _)| *id != primary) {
        let by_time = rules.delay_threshold_micros > 0;
        let delay = if by_time { probe.lag_micros } else { probe.lag_bytes };
        lines.extend(delay.and_then(|delay| line(*id, delay, by_time, primary, rules)));
    }
}

/// Returns log messages about the delays from `replication_delay_source_cmd`.
pub fn external_delay_messages(given: &Delays, primary: Option<NodeId>, rules: &Rules) -> Vec<Line> {
    let Some(primary) = primary else { return Vec::new() };
    let others = given.iter().filter(|(id, _)| **id != primary);
    others.filter_map(|(id, delay)| line(*id, (*delay)?, true, primary, rules)).collect()
}

/// Returns the log message for a delay, if `log_standby_delay` wants it.
/// Without a threshold no delay is over it.
fn line(id: NodeId, delay: u64, by_time: bool, primary: NodeId, rules: &Rules) -> Option<Line> {
    let threshold = if by_time { rules.delay_threshold_micros } else { rules.delay_threshold };
    let wanted = match rules.log_standby_delay {
        LogStandbyDelay::Always => delay > 0,
        LogStandbyDelay::IfOverThreshold => threshold > 0 && delay > threshold,
        LogStandbyDelay::None => false,
    };
    let behind =
        if by_time { format!("{} second(s)", seconds_text(delay)) } else { format!("{delay} bytes") };
    let source = if rules.external_delays.is_some() { " (external command)" } else { "" };
    let text = format!(
        "Replication of node: {id} is behind {behind} from the primary server (node: {primary}){source}"
    );
    wanted.then(|| Line::new(Level::Log, text))
}

/// Formats microseconds as seconds with six decimals.
pub fn seconds_text(micros: u64) -> String {
    format!("{}.{:06}", micros / 1_000_000, micros % 1_000_000)
}

/// Parses the output of `replication_delay_source_cmd`.
/// It has a delay in milliseconds for each node in order, or for each but the primary. A negative number
/// means that the node is down.
///
/// # Errors
/// The reason why the output is invalid.
pub fn parse_delays(text: &str, nodes: &[NodeId], primary: Option<NodeId>) -> Result<Delays, String> {
    let words: Vec<&str> = text.split(|letter: char| letter.is_whitespace() || letter == ',').collect();
    let words: Vec<&str> = words.into_iter().filter(|word| !word.is_empty()).collect();
    let replicas = || nodes.iter().copied().filter(|id| Some(*id) != primary);
    let ids: Vec<NodeId> = match words.len() {
        all if all == nodes.len() => nodes.to_vec(),
        few if few == replicas().count() => replicas().collect(),
        other => {
            let wanted = replicas().count();
            return Err(format!("{other} numbers for {} nodes (or {wanted} standbys)", nodes.len()));
        }
    };
    ids.into_iter().zip(words).map(|(id, word)| Ok((id, micros(word)?))).collect()
}

fn micros(word: &str) -> Result<Option<u64>, String> {
    match word.parse::<f64>() {
        // The cast saturates for very large numbers.
        Ok(millis) if millis >= 0.0 => Ok(Some((millis * 1000.0) as u64)),
        Ok(millis) if millis < 0.0 => Ok(None),
        _ => Err(format!("invalid delay in milliseconds: \"{}\"", word.chars().take(40).collect::<String>())),
    }
}
