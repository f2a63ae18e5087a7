//! Bad states that are no incidents, such as a node that is down. With the open incidents, they decide the health of the instance.

use super::nodes::nodes;
use super::{Context, Overview, watchdog};
use state::shm::Severity;

/// Something that is wrong now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub severity: Severity,
    /// What is wrong, in lower case and without a full stop.
    pub text: String,
}

/// Returns the current faults, the worst first.
///
/// `readiness` is the answer of `/readyz`, which includes a check of logins; `None` if that check has no result yet.
pub fn faults(
    context: &Context<'_>,
    overview: &Overview,
    readiness: Option<Result<(), String>>,
) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut add = |severity, text: &str| faults.push(Fault { severity, text: text.to_owned() });
    match readiness {
        Some(Err(reason)) => add(Severity::Critical, &reason),
        // Readiness accepts a guessed primary, and none at all during a pause.
        _ if overview.primary.is_none() => add(Severity::Critical, "no primary is known"),
        None => add(Severity::Warning, "the check of logins has no result yet"),
        Some(Ok(())) => {}
    }
    if watchdog(context).is_ok_and(|report| !report.has_quorum()) {
        add(Severity::Critical, "the watchdog has no quorum");
    }
    if overview.paused {
        add(Severity::Warning, "new transactions wait for the end of a pause");
    }
    for node in nodes(context) {
        let severity = if overview.primary == Some(node.id) { Severity::Critical } else { Severity::Warning };
        if !node.fault.is_empty() {
            add(severity, &format!("node {} {}", node.id, node.fault));
        } else if !node.status.is_used() {
            add(severity, &format!("node {} is not in use ({})", node.id, node.state));
        }
    }
    faults.sort_by_key(|fault| std::cmp::Reverse(fault.severity));
    faults
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{NOW, config, context, segment};
    use crate::overview;
    use state::shm::NodeStatus;

    #[test]
    fn only_what_stops_the_service_is_critical() {
        let segment = segment(1);
        let config = config("");
        let context = context(&segment, &config);
        let found = |readiness| {
            let all = faults(&context, &overview(&context), readiness);
            Vec::from_iter(all.iter().map(|it| format!("{}: {}", it.severity.name(), it.text)))
        };
        assert_eq!(found(Some(Ok(()))), [""; 0]);
        assert_eq!(found(None), ["warning: the check of logins has no result yet"]);
        assert_eq!(found(Some(Err("draining".to_owned()))), ["critical: draining"]);
        segment.nodes.set_status(1, NodeStatus::Down, "", NOW);
        segment.pause.set_paused(true);
        segment.nodes.set_suspect(0, true);
        let expected = [
            "critical: node 0 does not answer",
            "warning: new transactions wait for the end of a pause",
            "warning: node 1 is not in use (down)",
        ];
        assert_eq!(found(Some(Ok(()))), expected);
    }
}
