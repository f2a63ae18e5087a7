//! Decides whether a server starts as it is, waits, or is rebuilt. Uses no file, socket or clock.
//!
//! The hard case is a crashed primary that is started again at once. Node 0 crashes at 0 s and restarts at 0.3 s, and
//! pgbalancer promotes node 1 at 0.6 s. At 0.3 s there is no successor yet. Started then, node 0 would be a second
//! primary, and its crash recovery would remove the WAL that pg_rewind needs. So it waits for the decision.
//!
//! It cannot always wait for a successor: pgbalancer may refuse the failover because only node 0 has a commit, or may
//! itself be down after a power failure. So most [`Finding`]s have a time after which the server starts unchanged. That
//! is never worse than a start without this command: pgbalancer uses no replaced primary, and makes it read-only.
//!
//! Once there was a later primary, node 0 must not start as one. But pgbalancer may need its answer: if node 1 dies, node 0
//! counts as a standby that may have confirmed its commits. Each would wait for the other. So node 0 then *answers as a
//! standby* without a source, which tells its position and accepts no writes. From then on, only a promotion makes it a primary.
//!
//! A *source* is the server from which this one streams or copies its data. A *grace time* is how long the server waits
//! for pgbalancer to replace it, before it starts unchanged. The *fork* is the WAL position at which the primary's
//! history leaves this server's timeline. A *rewind permit* is pgbalancer's note that a failover has left a node behind
//! on its timeline, so that the node may be rewound without asking a person.

use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;

use cluster::promotion::Branch;
use state::position::Lsn;

/// Time in which pgbalancer notices a crash.
const DETECTION_TIME: Duration = Duration::from_secs(10);
/// Time in which pgbalancer has checked the servers again, and has repeated a refused failover.
const RETRY_TIME: Duration = Duration::from_secs(3);
/// Extra time that pgbalancer's host may need to boot.
const BOOT_TIME: Duration = Duration::from_secs(30);

/// The state of the cluster, from the REST API.
#[derive(Debug, Deserialize)]
pub struct Report {
    status: Status,
    pub nodes: Vec<Node>,
}

#[derive(Debug, Default, Deserialize)]
struct Status {
    primary: Option<usize>,
    paused: bool,
    failover_in_progress: bool,
    failover_refusal: Option<IgnoredAny>,
}

/// A node, with the fields of the REST API.
#[derive(Debug, Default, Deserialize)]
pub struct Node {
    pub id: usize,
    pub(super) replication_host: String,
    pub(super) replication_port: u16,
    pub(super) application_name: String,
    timeline: Option<u32>,
    pub(super) pg_role: ServerRole,
    /// The server is known not to follow the primary, or is a primary whose role is in doubt.
    pub(super) diverged: bool,
    /// With its present data, the server can be neither the primary nor a standby.
    needs_rebuild: bool,
    /// This server or the primary has returned with older data, as after the restore of a backup.
    parted_by_restore: bool,
    pub(super) state: NodeState,
    /// The timeline for which the node has a rewind permit, if it has one.
    pub(super) rewind_timeline: Option<u32>,
    /// The node was the primary of `rewind_timeline`.
    pub(super) rewind_as_primary: bool,
    /// The timeline of the last primary that pgbalancer has recorded. The rewind permit is outdated unless this is the
    /// current primary's timeline.
    pub recorded_timeline: Option<u32>,
    /// Start time of the server that has answered pgbalancer's last check, in Unix microseconds.
    pub(super) started_at: Option<u64>,
}

/// The values of a node's `state` in the REST API that matter here.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum NodeState {
    /// pgbalancer uses the node, and knows no fault of it.
    #[serde(rename = "up", alias = "waiting")]
    InUse,
    /// An operator has detached the node.
    Detached,
    #[default]
    #[serde(other)]
    Other,
}

/// The role that a server has reported to pgbalancer: `pg_role` in the REST API.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ServerRole {
    Primary,
    Standby,
    #[default]
    #[serde(other)]
    Unknown,
}

/// The role in which the server on this host would start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The server has `standby.signal`.
    Standby,
    /// The server was shut down cleanly.
    StoppedPrimary,
    /// The server has crashed, or still runs.
    Primary,
    /// The server was a primary, and `rejoin` has started it as a standby. It still has the WAL of its time
    /// as the primary.
    FormerPrimary,
    /// The server cannot start, since a rewind or a copy was interrupted.
    Incomplete,
}

/// Why there is no other primary to follow.
#[derive(Debug, PartialEq, Eq)]
pub enum Finding {
    /// No pgbalancer answers, for this reason. No other server is known to have a later timeline.
    Unreachable(String),
    /// No pgbalancer answers, and the server with this address has a later timeline. It may have been promoted by accident.
    LaterTimeline(String),
    /// pgbalancer names another primary, but using that primary failed with this error.
    Unusable(String),
    /// This server has a later timeline than the primary, and pgbalancer has not seen that yet. Both may have
    /// commits of their own.
    Unjudged,
    /// pgbalancer still takes this server for the primary.
    Current,
    /// A failover runs.
    Deciding,
    /// No failover runs: it is refused, paused or not configured, or pgbalancer has just started.
    NoFailover,
}

impl Finding {
    /// Returns the tag that ends the line about the wait. Programs look for it in the journal, so unlike the sentence before
    /// it, it must not change. After `[later-timeline]`, `packaging/unblock-start` starts pgbalancer at once.
    pub(super) fn tag(&self) -> &'static str {
        match self {
            Finding::LaterTimeline(_) | Finding::Unjudged => " [later-timeline]",
            _ => "",
        }
    }

    pub(super) fn describe(&self) -> String {
        match self {
            Finding::Unreachable(why) => format!("could not ask pgbalancer for the primary (see -H): {why}"),
            Finding::LaterTimeline(other) => {
                format!("no pgbalancer answers, and {other} has a later timeline")
            }
            Finding::Unusable(why) => why.clone(),
            Finding::Unjudged => {
                "pgbalancer must learn that this server has a later timeline than the primary".to_owned()
            }
            Finding::Current => "this server is the current primary".to_owned(),
            Finding::Deciding => "pgbalancer is deciding on a failover".to_owned(),
            Finding::NoFailover => "pgbalancer promotes no other server".to_owned(),
        }
    }
}

impl Report {
    fn primary(&self) -> Option<&Node> {
        self.nodes.iter().find(|node| Some(node.id) == self.status.primary)
    }

    /// Returns a key that orders the reports of several instances; the highest is the best informed. An
    /// instance that is cut off knows an earlier primary, or none.
    pub(super) fn rank(&self) -> (Option<u32>, bool, bool) {
        // An instance that was stopped during a failover has no rewind permit for it.
        let has_permit = self.nodes.iter().any(|node| node.rewind_as_primary);
        (self.primary().and_then(|node| node.timeline), self.status.failover_in_progress, has_permit)
    }

    /// Marks the nodes that an operator has detached on another instance as detached here, too, because a detach
    /// forbids an automatic rewind. Nodes are matched by address, since the instances may number them differently.
    pub(super) fn add_detaches(&mut self, other: &Report) {
        for detached in other.nodes.iter().filter(|node| node.state == NodeState::Detached) {
            let is_same = |it: &&mut Node| {
                it.replication_host == detached.replication_host
                    && it.replication_port == detached.replication_port
            };
            if let Some(node) = self.nodes.iter_mut().find(is_same) {
                node.state = NodeState::Detached;
            }
        }
    }

    /// True if `rejoin --watch` should consider stopping this running node for a rewind: pgbalancer cannot use the
    /// node, has a rewind permit for it and another primary, and is neither paused nor in a failover.
    pub fn suggests_rewind(&self, node: &Node) -> bool {
        let Status { paused, failover_in_progress, .. } = self.status;
        node.needs_rebuild
            && node.rewind_timeline.is_some()
            && node.state != NodeState::Detached
            && !paused
            && !failover_in_progress
            && self.primary().is_some_and(|primary| primary.id != node.id)
    }

    pub(super) fn is_primary(&self, node: &Node) -> bool {
        self.status.primary == Some(node.id)
    }
}

/// What to do before a start, while there is no primary to follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The server starts unchanged.
    Start,
    /// The server stays stopped.
    Wait,
    /// The server runs as a standby without a source, so that pgbalancer can query it, and the wait goes on.
    RunAsStandby,
}

/// Decides when a server may start while there is no primary to follow. It remembers the signs that the
/// server was replaced, because they may vanish when other hosts fail. Times may count from any origin.
#[derive(Debug)]
pub struct StartGate {
    role: Role,
    timeline: u32,
    /// There was a later primary. That stays true if pgbalancer or that primary then fail.
    is_replaced: bool,
    /// Another server has shown a later timeline while no pgbalancer answered, and no pgbalancer has assessed
    /// that since.
    is_held_back: bool,
    /// The kind of the last finding, and when that kind began.
    last: Option<(Discriminant<Finding>, Duration)>,
}

impl StartGate {
    /// `is_fenced`: pgbalancer has made the server read-only as a former primary.
    pub fn new(role: Role, timeline: u32, is_fenced: bool) -> StartGate {
        StartGate { role, timeline, is_replaced: is_fenced, is_held_back: false, last: None }
    }

    /// Returns the node from which this server should get its data. `own` is this server's node, if it is
    /// known.
    ///
    /// The source is normally the primary. If there is none, a server with incomplete data may copy another
    /// node on a later timeline. It cannot answer at all until it has data, and the failover may be waiting
    /// for its answer.
    ///
    /// # Errors
    /// There is no such node, for the reason in the [`Finding`].
    pub fn find_source<'a>(&mut self, report: &'a Report, own: Option<&Node>) -> Result<&'a Node, Finding> {
        let Status { paused, failover_in_progress, failover_refusal, .. } = report.status;
        let timeline = Some(self.timeline);
        let later = || report.nodes.iter().filter(|node| node.timeline > timeline && !node.needs_rebuild);

        // If we have seen a later timeline ourselves, we keep that in mind until pgbalancer knows it, too, or
        // has a primary. A pgbalancer that has just started, or is cut off, may know less than we do.
        self.is_held_back &=
            report.primary().is_none() && report.nodes.iter().all(|it| it.timeline <= timeline);
        match report.primary() {
            Some(primary) if own.is_none_or(|own| own.id != primary.id) => {
                self.is_replaced |= primary.timeline > timeline;

                // The primary is disputed if another server may have been used as the primary, too. The node list shows
                // that a moment before the status does. We must not rewind to a server that may turn out to be the
                // wrong side.
                if primary.diverged {
                    return Err(Finding::Unusable(format!("node {} is a disputed primary", primary.id)));
                }
                return Ok(primary);
            }
            Some(_) => return Err(if paused { Finding::NoFailover } else { Finding::Current }),
            None => {
                // There is no primary now, but there may have been a later one. `diverged` alone does not show that: it
                // is also set for a primary of which pgbalancer could not prove that it is the latest one, or that has
                // returned with older data.
                let is_excluded = |own: &Node| {
                    own.needs_rebuild
                        || (own.diverged && own.pg_role != ServerRole::Primary && !own.parted_by_restore)
                };
                self.is_replaced |= own.is_some_and(is_excluded) || later().next().is_some();
            }
        }
        if failover_in_progress && failover_refusal.is_none() && !paused {
            return Err(Finding::Deciding);
        }

        // A copy of an unconfirmed primary would stream from it, and pgbalancer would take that as evidence
        // for this primary against others. So we copy a standby, or a primary only if all other nodes are
        // standbys.
        let is_alone = |node: &Node| {
            let is_other = |it: &&Node| it.id != node.id && own.is_none_or(|own| own.id != it.id);
            report.nodes.iter().filter(is_other).all(|it| it.pg_role == ServerRole::Standby)
        };
        later()
            .filter(|it| self.role == Role::Incomplete && (it.pg_role == ServerRole::Standby || is_alone(it)))
            .max_by_key(|it| it.timeline)
            .ok_or(Finding::NoFailover)
    }

    /// True if the server may have been replaced.
    pub fn has_seen_later_timeline(&self) -> bool {
        self.is_replaced || self.is_held_back || self.role == Role::FormerPrimary
    }

    /// True if [`Verdict::Start`] also needs a [`state::shm::StartPermit`], pgbalancer's promise to promote no standby
    /// while this server starts. A standby needs none, because it cannot become a second primary, and none can be had
    /// if no pgbalancer answers.
    pub fn needs_permit(&self, finding: &Finding) -> bool {
        self.role != Role::Standby && !matches!(finding, Finding::Unreachable(_))
    }

    /// True if the primary of the report was promoted after this server.
    pub(super) fn has_successor(&self, report: &Report) -> bool {
        report.primary().is_some_and(|primary| primary.timeline > Some(self.timeline))
    }

    /// Decides whether a server for which no source was found starts, waits, or runs as a standby. `is_late`
    /// is true once the command's time limit has passed; that ends a grace time, but never lets a replaced
    /// primary start.
    pub fn decide(&mut self, finding: &Finding, now: Duration, is_late: bool) -> Verdict {
        // Each grace time counts from when the present kind of finding began.
        self.last.take_if(|(kind, _)| *kind != discriminant(finding));
        let (_, since) = *self.last.get_or_insert((discriminant(finding), now));
        self.is_held_back |= matches!(finding, Finding::LaterTimeline(_));
        let grace_time = match (finding, self.role) {
            // A standby accepts no writes, and a failover may need it.
            (_, Role::Standby) => Duration::ZERO,
            // Incomplete data cannot start at all.
            (_, Role::Incomplete) => return Verdict::Wait,
            // A server that has run as a standby becomes a primary again only by a promotion. A server with a
            // later timeline than the primary must show itself, so that pgbalancer learns of the fork.
            (_, Role::FormerPrimary) | (Finding::Unjudged, _) => {
                self.role = Role::FormerPrimary;
                return Verdict::RunAsStandby;
            }

            // The server was replaced, so it must not start as a primary. But no failover is making progress,
            // perhaps because pgbalancer needs this server's position. Running as a standby ends that mutual
            // wait.
            (Finding::NoFailover, _)
                if self.is_replaced || (self.is_held_back && now >= since + DETECTION_TIME) =>
            {
                self.role = Role::FormerPrimary;
                return Verdict::RunAsStandby;
            }
            _ if self.is_replaced || self.is_held_back => return Verdict::Wait,
            // Nothing shows that the server was replaced. After a power failure, pgbalancer's host may only
            // be slower to boot, so we give it some time.
            (Finding::Unreachable(_), _) => BOOT_TIME,
            // After a clean shutdown, pgbalancer waits for the primary to restart, so there is no reason to
            // delay.
            (Finding::Current | Finding::NoFailover | Finding::Deciding, Role::StoppedPrimary) => {
                Duration::ZERO
            }
            // After a crash, pgbalancer may not have noticed yet, or may be about to retry a refused
            // failover.
            (Finding::Current, _) => DETECTION_TIME,
            (Finding::NoFailover, _) => RETRY_TIME,
            (Finding::Deciding | Finding::LaterTimeline(_) | Finding::Unusable(_), _) => {
                return Verdict::Wait;
            }
        };
        if is_late || now >= since + grace_time { Verdict::Start } else { Verdict::Wait }
    }
}

/// How a server gets the data of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// pg_rewind. The primary has left the timeline of the server at this position.
    Rewind(Lsn),
    /// pg_basebackup.
    Copy,
    /// The server only gets the primary's address. pgbalancer cannot change that while the server accepts no connections.
    Follow,
}

/// Relation of the server's WAL to that of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// The system identifiers differ.
    Foreign,
    /// The timelines are equal.
    Same,
    /// Promotions lead from the server to the primary, the first one at this position.
    Ancestor(Lsn),
    /// The server has a promotion that the primary lacks.
    Other,
}

impl Relation {
    /// Compares the timelines of the server with those of the primary.
    pub fn of(own: &Branch, primary: &Branch) -> Relation {
        if !primary.continues(own) {
            return Relation::Other;
        }
        match primary.shared_with(own) {
            Some(Lsn::MAX) => Relation::Same,
            Some(fork) => Relation::Ancestor(fork),
            None => Relation::Other,
        }
    }
}

/// The input of [`choose_method`].
#[derive(Debug, Clone, Copy)]
pub struct Comparison {
    pub relation: Relation,
    pub role: Role,
    pub is_running: bool,
    /// A standby has a WAL record past the fork.
    pub is_past_fork: bool,
    /// The server has the WAL of the primary up to the fork; `None` if that is unknown or does not matter.
    pub leads_to_fork: Option<bool>,
    /// The server is a standby that has not become consistent since a rewind or a copy, and its source is not
    /// the primary. It accepts no connections, so pgbalancer cannot re-point it.
    pub is_stranded: bool,
    /// `wal_log_hints` or data checksums were on.
    pub logs_hints: bool,
}

/// Chooses how the server gets the primary's data. Returns `None` for a standby that can follow the primary
/// as it is.
///
/// # Errors
/// No method is both safe and possible, so an operator must decide. The text says why, and speaks of the
/// primary as "it".
pub fn choose_method(server: &Comparison, wants_copy: bool) -> Result<Option<Method>, &'static str> {
    let is_standby = server.role == Role::Standby;
    let is_in_recovery = is_standby || server.role == Role::FormerPrimary;
    match server.relation {
        // The data of another cluster is never replaced, not even with `--full-copy`: the directory or the
        // address is probably a mistake.
        Relation::Foreign => Err("it belongs to another cluster"),
        // A running primary that the other server has not replaced may be the one with the right data.
        Relation::Same | Relation::Other if server.is_running && !is_in_recovery => Err(
            "it is no successor of this server, which runs as a primary; to discard the data here, stop the server \
             and add --full-copy",
        ),
        _ if wants_copy => Ok(Some(Method::Copy)),
        // A standby that has not passed the fork can switch to the new timeline by itself.
        Relation::Same | Relation::Ancestor(_) if is_standby && !server.is_past_fork => {
            Ok(server.is_stranded.then_some(Method::Follow))
        }
        // Such a standby is past the fork but not consistent, so it cannot finish the recovery that pg_rewind
        // needs.
        Relation::Ancestor(_) if server.is_stranded => Err(
            "this server needs WAL of its last source to become consistent, and that is lost; add --full-copy",
        ),
        // Without a promotion that leads from this server to the primary, no failover explains the
        // difference.
        Relation::Same | Relation::Other => {
            Err("it is no successor of this server; to discard the data here, add --full-copy")
        }
        // pg_rewind takes the fork from the timeline history, and assumes that both servers have the same WAL
        // before it. After a restore that is not true, and the result would be corrupt.
        Relation::Ancestor(_) if server.leads_to_fork == Some(false) => Err(
            "this server lacks WAL from before the failover, as after a restore; to discard the data here, add --full-copy",
        ),
        Relation::Ancestor(fork) if server.logs_hints => Ok(Some(Method::Rewind(fork))),
        Relation::Ancestor(_) => Err("pg_rewind needs wal_log_hints or data checksums; add --full-copy"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::promotion::parse_history;

    /// Returns the verdicts at the first finding, and a minute later. `other`: node 1.
    fn verdicts(role: Role, status: Status, other: Node) -> [Verdict; 2] {
        let report = Report { status, nodes: vec![Node::default(), Node { id: 1, ..other }] };
        let mut gate = StartGate::new(role, 1, false);
        let finding = gate.find_source(&report, report.nodes.first()).unwrap_err();
        [0, 60].map(|seconds| gate.decide(&finding, Duration::from_secs(seconds), false))
    }

    #[test]
    fn crashed_primary_starts_only_if_no_failover_comes() {
        use Verdict::{RunAsStandby, Start, Wait};
        let on = |timeline| Node { timeline: Some(timeline), ..Node::default() };
        let current = Status { primary: Some(0), ..Status::default() };
        let deciding = || Status { failover_in_progress: true, ..Status::default() };
        let refused = || Status { failover_refusal: Some(IgnoredAny), ..deciding() };
        assert_eq!(verdicts(Role::Primary, current, on(2)), [Wait, Start]);
        assert_eq!(verdicts(Role::Primary, deciding(), on(1)), [Wait, Wait]);
        assert_eq!(verdicts(Role::Primary, refused(), on(1)), [Wait, Start]);
        assert_eq!(verdicts(Role::Primary, refused(), on(2)), [RunAsStandby, RunAsStandby]);
        assert_eq!(verdicts(Role::FormerPrimary, refused(), on(1)), [RunAsStandby, RunAsStandby]);
        assert_eq!(verdicts(Role::Standby, refused(), on(2)), [Start, Start]);
        let drill = Node { needs_rebuild: true, ..on(2) };
        assert_eq!(verdicts(Role::StoppedPrimary, deciding(), drill), [Start, Start]);
    }

    #[test]
    fn detach_on_another_instance_prevents_the_rewind() {
        let replaced = |id, state| Node {
            id,
            replication_port: 5433,
            needs_rebuild: true,
            rewind_timeline: Some(1),
            state,
            ..Node::default()
        };
        let status = Status { primary: Some(0), ..Status::default() };
        let mut report = Report { status, nodes: vec![Node::default(), replaced(1, NodeState::Other)] };
        assert!(report.suggests_rewind(&report.nodes[1]));
        // The other instance numbers its nodes differently.
        report.add_detaches(&Report {
            status: Status::default(),
            nodes: vec![replaced(0, NodeState::Detached)],
        });
        assert!(!report.suggests_rewind(&report.nodes[1]));
    }

    #[test]
    fn words_of_the_rest_api_are_understood() {
        use state::shm::NodeStatus;
        let state = |word: &str| serde_json::from_value::<NodeState>(word.into()).unwrap();
        for status in [NodeStatus::Up, NodeStatus::Waiting] {
            assert_eq!(state(admin::status_text(status)), NodeState::InUse);
        }
        assert_eq!(["detached", "lagging"].map(state), [NodeState::Detached, NodeState::Other]);
        let roles = [admin::Role::Primary, admin::Role::Standby, admin::Role::Main]
            .map(|role| serde_json::from_value::<ServerRole>(role.name().into()).unwrap());
        assert_eq!(roles, [ServerRole::Primary, ServerRole::Standby, ServerRole::Unknown]);
    }

    #[test]
    fn script_for_the_boot_looks_for_the_tag() {
        let tag = Finding::LaterTimeline(String::new()).tag().trim();
        assert!(include_str!("../../../packaging/unblock-start").contains(&format!("grep -qF '{tag}'")));
    }

    #[test]
    fn disputed_primary_is_no_source() {
        for (role, verdict) in [
            (Role::FormerPrimary, Verdict::RunAsStandby),
            (Role::StoppedPrimary, Verdict::Wait),
            (Role::Incomplete, Verdict::Wait),
        ] {
            let status = Status { primary: Some(1), ..Status::default() };
            let disputed = Node { diverged: true, ..Node::default() };
            assert_eq!(verdicts(role, status, disputed), [verdict; 2], "{role:?}");
        }
    }

    #[test]
    fn later_timeline_holds_the_start_back_until_pgbalancer_has_judged_it() {
        let mut gate = StartGate::new(Role::Primary, 1, false);
        let now = Duration::ZERO;
        for finding in [Finding::LaterTimeline(String::new()), Finding::Unreachable(String::new())] {
            assert_eq!(gate.decide(&finding, now, true), Verdict::Wait);
        }
        let drill = Node { timeline: Some(2), needs_rebuild: true, ..Node::default() };
        for (nodes, verdict) in [(Vec::new(), Verdict::Wait), (vec![drill], Verdict::Start)] {
            let finding = gate.find_source(&Report { status: Status::default(), nodes }, None).unwrap_err();
            assert_eq!(gate.decide(&finding, now, true), verdict);
        }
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
                leads_to_fork: Some(true),
                is_stranded: false,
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
