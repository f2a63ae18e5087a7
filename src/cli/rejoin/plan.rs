//! Decides whether a server starts as it is, waits, or is rebuilt. Uses no file, socket or clock.
//!
//! The hard case is a crashed primary that is started again at once. Node 0 crashes at 0 s and restarts at 0.3 s, and
//! pgbalancer promotes node 1 at 0.6 s. At 0.3 s there is no successor yet. Started then, node 0 would be a second
//! primary, and its crash recovery would remove the WAL that pg_rewind needs. So it waits for the decision.
//!
//! It cannot always wait for a successor: pgbalancer may refuse the failover because only node 0 has a commit, or may
//! itself be down after a power failure. So each [`Finding`] has a time after which the server starts unchanged. That
//! is never worse than a start without this command: pgbalancer uses no replaced primary, and makes it read-only.

use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::cluster::probe::Lsn;
use crate::cluster::probe::succession::Branch;

/// Time in which pgbalancer notices a crash.
const DETECTION_TIME: Duration = Duration::from_secs(10);
/// Time in which pgbalancer has checked the servers again, and has repeated a refused failover.
const RETRY_TIME: Duration = Duration::from_secs(3);
/// Time that the host of pgbalancer may need longer for its start.
const BOOT_TIME: Duration = Duration::from_secs(30);

/// The state of the cluster, from the REST API.
#[derive(Debug, Deserialize)]
pub(super) struct Report {
    status: Status,
    pub(super) nodes: Vec<Node>,
}

#[derive(Debug, Default, Deserialize)]
struct Status {
    primary: Option<usize>,
    paused: bool,
    failover_in_progress: bool,
    failover_refusal: Option<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct Node {
    id: usize,
    pub(super) replication_host: String,
    pub(super) replication_port: u16,
    pub(super) application_name: String,
    pub(super) timeline: Option<u32>,
    pg_role: String,
    diverged: bool,
}

/// The role in which a server would start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Standby,
    /// It was shut down cleanly.
    StoppedPrimary,
    /// It has crashed, or still runs.
    Primary,
}

/// Why there is no other primary to follow.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Finding {
    Unreachable(String),
    /// pgbalancer still takes this server for the primary.
    Current,
    Deciding,
    /// No failover runs: it is refused, paused or not configured, or pgbalancer has just started.
    NoFailover,
    /// There was a later primary, and it is gone, too.
    Replaced,
}

impl Finding {
    pub(super) fn describe(&self) -> String {
        match self {
            Finding::Unreachable(why) => {
                return format!("could not ask pgbalancer for the primary (see -H): {why}");
            }
            Finding::Current => "this server is the current primary",
            Finding::Deciding => "pgbalancer is deciding on a failover",
            Finding::NoFailover => "pgbalancer promotes no other server",
            Finding::Replaced => "there was a later primary, and none answers now",
        }
        .to_owned()
    }

    /// Returns how long the finding must last until the server starts unchanged; `None` if it must not start.
    pub(super) fn patience(&self, role: Role, is_replaced: bool) -> Option<Duration> {
        match (self, role) {
            // It accepts no writes, and a failover may need it.
            (_, Role::Standby) => Some(Duration::ZERO),
            _ if is_replaced => None,
            (Finding::Replaced, _) => None,
            (Finding::Unreachable(_), _) => Some(BOOT_TIME),
            // pgbalancer waits for a primary that restarts.
            (_, Role::StoppedPrimary) => Some(Duration::ZERO),
            (Finding::Current, _) => Some(DETECTION_TIME),
            (Finding::NoFailover, _) => Some(RETRY_TIME),
            (Finding::Deciding, _) => None,
        }
    }
}

impl Report {
    fn primary(&self) -> Option<&Node> {
        self.nodes.iter().find(|node| Some(node.id) == self.status.primary)
    }

    /// Orders the reports of several instances: one that is cut off knows an earlier primary, or none.
    pub(super) fn rank(&self) -> (Option<u32>, bool) {
        (self.primary().and_then(|node| node.timeline), self.status.failover_in_progress)
    }

    /// Returns the primary that pgbalancer has recorded, if it is another server. `own`, `timeline`: of this server.
    pub(super) fn find_successor(&self, own: Option<&Node>, timeline: u32) -> Result<&Node, Finding> {
        let Status { paused, failover_in_progress, failover_refusal, .. } = self.status;
        // A primary with a later timeline may have been promoted by accident.
        let is_later =
            |node: &Node| node.pg_role == "standby" && !node.diverged && node.timeline > Some(timeline);
        Err(match self.primary() {
            Some(primary) if own.is_none_or(|own| own.id != primary.id) => return Ok(primary),
            Some(_) if paused => Finding::NoFailover,
            Some(_) => Finding::Current,
            None if own.is_some_and(|own| own.diverged) || self.nodes.iter().any(is_later) => {
                Finding::Replaced
            }
            None if failover_in_progress && failover_refusal.is_none() && !paused => Finding::Deciding,
            None => Finding::NoFailover,
        })
    }
}

/// How a server gets the data of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Method {
    /// pg_rewind. The primary has left the timeline of the server at this position.
    Rewind(Lsn),
    Copy,
}

/// Relation of the server's WAL to that of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Relation {
    /// The system identifiers differ.
    Foreign,
    Same,
    /// Promotions lead from the server to the primary, the first one at this position.
    Ancestor(Lsn),
    /// The server has a promotion that the primary lacks.
    Other,
}

impl Relation {
    pub(super) fn of(own: &Branch, primary: &Branch) -> Relation {
        match primary.shared_with(own).filter(|_| primary.continues(own)) {
            Some(Lsn::MAX) => Relation::Same,
            Some(fork) => Relation::Ancestor(fork),
            None => Relation::Other,
        }
    }
}

/// The input of [`choose_method`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Comparison {
    pub(super) relation: Relation,
    pub(super) role: Role,
    pub(super) is_running: bool,
    /// A standby has a WAL record behind the fork.
    pub(super) is_past_fork: bool,
    /// `wal_log_hints` or data checksums were on.
    pub(super) logs_hints: bool,
}

/// Returns `None` for a sound standby, and an error if an operator must decide.
pub(super) fn choose_method(server: &Comparison, wants_copy: bool) -> Result<Option<Method>, &'static str> {
    let is_standby = server.role == Role::Standby;
    match server.relation {
        Relation::Foreign => Err("it belongs to another cluster"),
        Relation::Same | Relation::Other if server.is_running && !is_standby => Err(
            "it is no successor of this server, which runs as a primary; to discard the data here, stop the server \
             and add --full-copy",
        ),
        _ if wants_copy => Ok(Some(Method::Copy)),
        Relation::Same | Relation::Ancestor(_) if is_standby && !server.is_past_fork => Ok(None),
        Relation::Same | Relation::Other => {
            Err("it is no successor of this server; to discard the data here, add --full-copy")
        }
        Relation::Ancestor(fork) if server.logs_hints => Ok(Some(Method::Rewind(fork))),
        Relation::Ancestor(_) => Err("pg_rewind needs wal_log_hints or data checksums; add --full-copy"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::probe::succession::parse_history;

    #[test]
    fn crashed_primary_starts_only_if_no_failover_comes() {
        let patience = |status, diverged, timeline| {
            let standby =
                Node { id: 1, pg_role: "standby".to_owned(), timeline: Some(timeline), ..Node::default() };
            let report = Report { status, nodes: vec![Node { diverged, ..Node::default() }, standby] };
            let finding = report.find_successor(report.nodes.first(), 1).unwrap_err();
            assert_eq!(finding.patience(Role::Standby, true), Some(Duration::ZERO));
            assert_eq!(finding.patience(Role::StoppedPrimary, true), None);
            finding.patience(Role::Primary, false)
        };
        let deciding = || Status { failover_in_progress: true, ..Status::default() };
        let refused = || Status { failover_refusal: Some(IgnoredAny), ..deciding() };
        assert_eq!(
            patience(Status { primary: Some(0), ..Status::default() }, false, 1),
            Some(DETECTION_TIME)
        );
        assert_eq!(patience(deciding(), false, 1), None);
        assert_eq!(patience(refused(), false, 1), Some(RETRY_TIME));
        assert_eq!(patience(refused(), true, 1), None);
        assert_eq!(patience(refused(), false, 2), None);
    }

    #[test]
    fn only_an_ancestor_of_the_primary_is_rewound() {
        let branch = |timeline, history| Branch { timeline, history: parse_history(history) };
        let method = |own, is_running, wants_copy| {
            let relation = Relation::of(&own, &branch(3, "1 0/10\n2 0/20"));
            let server = Comparison {
                relation,
                role: Role::Primary,
                is_running,
                is_past_fork: false,
                logs_hints: true,
            };
            choose_method(&server, wants_copy).ok().flatten()
        };
        assert_eq!(method(branch(1, ""), true, false), Some(Method::Rewind(0x10)));
        assert_eq!(method(branch(2, "1 0/10"), false, false), Some(Method::Rewind(0x20)));
        for other in [branch(2, "1 0/11"), branch(3, "1 0/10\n2 0/20"), branch(4, "1 0/10\n2 0/20\n3 0/30")] {
            assert_eq!(method(other.clone(), false, false), None);
            assert_eq!(method(other.clone(), true, true), None);
            assert_eq!(method(other, false, true), Some(Method::Copy));
        }
    }
}
