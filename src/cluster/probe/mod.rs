//! Evaluates a round of the replication check: roles, replication delay, and which node is the primary.
//!
//! Uses no socket, clock or shared memory. `daemon::checks::replication_check` queries the nodes, passes the answers to
//! [`Tracker::round`] and applies the findings: probes to write, a new primary to announce, messages to log.

mod clocks;
mod delay;
mod drills;
mod failures;
mod following;
#[cfg(test)]
mod following_tests;
mod hidden_receivers;
mod hidden_timelines;
mod interval;
mod only_standbys;
mod outage;
mod position_history;
mod primary;
pub mod query;
mod refusals;
mod round;
mod row;
#[cfg(test)]
mod site_tests;
#[cfg(test)]
pub(super) mod tests;
mod warnings;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use auth::pgclient::client::ClientError;
use auth::pgclient::conninfo::{Fence, Source};
use auth::pgclient::same_server::Processes;
use auth::pgclient::server_defaults::SeenDefaults;
use base::log::{Level, Line};
use base::sys::clock::{self, Monotonic};
use base::types::NodeId;
use state::config::{Backend, LogStandbyDelay};
use state::shm::{EventKind, EventNote, Leadership, NodeStatus, PgRole, Probe, ServerStart, TimelineState};

use super::promotion::{
    Assessment, Branch, Change, Context, Fork, MisdirectedStandbys, QuorumChange, QuorumKeeper, Record,
    assess, find_repairs,
};
pub use clocks::ClockOffset;
pub use delay::{Delays, external_delay_messages, parse_delays, seconds_text};
use drills::Drills;
use failures::DeadStandbys;
use following::Following;
pub use hidden_receivers::HiddenReceivers;
use hidden_timelines::HiddenTimelines;
pub use interval::CheckInterval;
pub use only_standbys::{OnlyStandbys, PrimaryHistory};
pub use outage::CommitPositions;
use position_history::PositionHistory;
pub(crate) use primary::streams_from_standby;
use primary::{Choice, accept_leader, choose, returned_primary, streams_from};
pub use primary::{follows, node_with_address};
pub use refusals::Refusals;
pub use round::Round;
use state::position::Lsn;
use warnings::Warnings;

/// Answers of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Answer {
    /// `pg_is_in_recovery()`: the node is a standby.
    pub in_recovery: bool,
    /// Time before the first query was sent.
    pub asked_at: Monotonic,
    /// WAL position written by a primary or replayed by a standby; `None` if unknown.
    pub lsn: Option<Lsn>,
    /// WAL insert position of a primary. It covers all commits, including those not written to disk yet.
    pub inserted: Option<Lsn>,
    /// Current timeline of a primary, or the one that a standby receives; each promotion starts a new one.
    pub timeline: Option<u32>,
    /// Standbys that stream from this node.
    pub replicas: Vec<Replica>,
    /// Node that a standby streams from; `None` if there is none or the user may not see it.
    pub upstream: Option<Upstream>,
    /// True if a standby streams from any server; `None` if that is unknown.
    pub is_receiving: Option<bool>,
    pub connections: Option<ConnectionCount>,
    /// The replication slots; `None` if they are unknown.
    pub slots: Option<super::slots::Slots>,
    /// Identifies the cluster: all copies of one `initdb` have the same value.
    pub system_id: Option<u64>,
    /// Major version of PostgreSQL.
    pub version: Option<u32>,
    /// The clock of the server.
    pub server_time: Option<SystemTime>,
    /// The offset of that clock from ours, which is exact enough to compare two servers.
    pub clock: Option<ClockOffset>,
    /// Time at which a primary wrote the checkpoint that is in the control file of this standby.
    pub checkpoint_time: Option<SystemTime>,
    /// Timeline of the last WAL of a standby that does not stream.
    pub stored_timeline: Option<u32>,
    /// The standby streams, and `timeline` comes from its control file, which is outdated until the next restartpoint.
    pub may_have_later_timeline: bool,
    /// Ancestors of the timeline; `None` if the login may not read them.
    pub history: Option<Vec<Fork>>,
    /// WAL position that a primary has flushed.
    pub flushed: Option<Lsn>,
    /// WAL position that a standby has received. `None` after its start, until it has replayed the WAL on its disk.
    pub received: Option<Lsn>,
    /// A WAL receiver process exists, even one that is still connecting.
    pub has_receiver: bool,
    /// `primary_conninfo`; `None` if the login may not read it.
    pub source: Option<Source>,
    /// The setting of a primary; empty if commits wait for no standby.
    pub synchronous_standby_names: String,
    /// Only sessions that change `synchronous_commit` wait for the synchronous standbys.
    pub commits_locally: bool,
    /// The setting of a role or a database lets its commits on this primary wait for no standby.
    pub has_local_commits: bool,
    /// A process of a primary waits for a write to the disk.
    pub waits_for_disk: bool,
    /// The startup process of a standby is busy with something other than waiting for WAL.
    pub is_startup_busy: bool,
    /// Number of other instances whose replication checks are connected, with any role; `None` if that is unknown.
    pub other_instances: Option<usize>,
    /// One of them has the role of this check. Only such an instance may hold back a failover, because any client can take its name.
    pub has_other_instance_of_role: bool,
    /// What the startup process of a standby waits for.
    pub startup_wait: StartupWait,
    /// The standby has a `recovery_min_apply_delay`.
    pub is_delayed: bool,
    /// Time of the last message that a streaming WAL receiver has received, in the server's format.
    pub last_message: Option<String>,
    /// `wal_receiver_timeout` has the value of [`Change::Ping`].
    pub is_pinged: bool,
    /// Tells the servers behind one address apart; `None` if the login may not read it.
    pub server: Option<ServerStart>,
    /// The address leads to a pooler in transaction mode. Only tested if sessions share connections.
    pub is_pooler: bool,
    /// The iteration count of new SCRAM passwords; `None` before PostgreSQL 16.
    pub scram_iterations: Option<u32>,
    /// Tells whether another node has the same server.
    pub processes: Option<Processes>,
    /// Time at which the configuration was read last, in the server's format.
    pub reloaded_at: String,
    /// The defaults of the server without the settings of the check; empty if they were not queried.
    pub defaults: SeenDefaults,
    /// Hashes of the values of the first custom settings that the catalogs mention (`state/shm/differences.rs`); empty if they were not read.
    pub custom_values: Vec<u64>,
    /// Where `synchronous_standby_names` is set; `None` if that was not queried, or the login may not see it.
    pub standby_names_origin: Option<SettingOrigin>,
    /// Errors of the queries that the server refuses for a lasting reason.
    pub refusals: Vec<String>,
}

/// What the process that replays the WAL waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum StartupWait {
    /// Nothing, the next WAL, or something unknown.
    #[default]
    Other,
    /// The end of a session that conflicts with the WAL.
    Session,
    /// `pg_wal_replay_resume()`.
    Operator,
    /// The time for its next attempt to connect.
    Retry,
}

/// The values of a parameter in the files of a server. The server may not have read them yet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SettingOrigin {
    /// From `postgresql.conf` and its includes; empty if it is not set there.
    pub configured: String,
    /// The value from ALTER SYSTEM, which overrides `configured`.
    pub altered: Option<String>,
}

impl Answer {
    /// Returns the timeline of the server's last WAL.
    pub fn branch(&self) -> Option<Branch> {
        Some(Branch { timeline: self.timeline.or(self.stored_timeline)?, history: self.history.clone() })
    }

    /// Returns the end of the WAL on the server's disk. A promotion replays all of it.
    pub fn wal_end(&self) -> Option<Lsn> {
        self.flushed.or(self.received.max(self.lsn))
    }

    /// True if the server will not report its WAL position in later rounds either.
    pub fn refuses_position(&self) -> bool {
        self.lsn.is_none() && !self.refusals.is_empty()
    }

    /// Returns the fence that pgbalancer has set on the server, if any.
    pub fn fence(&self) -> Option<Fence> {
        self.source.as_ref()?.fence
    }

    /// True if `primary_conninfo` is readable, and has no single address.
    pub(crate) fn has_no_source(&self) -> bool {
        self.source.as_ref().is_some_and(|source| source.address.is_none())
    }

    /// True if a standby gets no more WAL until its fence is removed.
    pub(crate) fn is_receiver_stopped(&self) -> bool {
        self.in_recovery && self.fence().is_some() && !self.has_receiver
    }

    /// True for a standby that `rejoin` keeps without a source until a person decides.
    pub fn is_held(&self) -> bool {
        self.in_recovery && self.fence() == Some(Fence::Held)
    }

    /// True if a standby starts no WAL receiver, since it has WAL to replay. The positions alone do not tell: the last
    /// record may be incomplete.
    pub fn has_backlog(&self) -> bool {
        self.is_startup_busy && !self.has_receiver && self.received.is_none_or(|end| self.lsn < Some(end))
    }

    /// True if the server admits no further client while the connection of the check is open.
    pub fn is_full(&self) -> bool {
        self.connections.is_some_and(|count| count.open >= count.limit)
    }

    /// True if `primary_conninfo` names this node.
    pub(super) fn is_pointed_at(&self, backend: &Backend) -> bool {
        let address = self.source.as_ref().and_then(|source| source.address.as_ref());
        address.is_some_and(|it| primary::is_address_of(&it.host, it.port, backend))
    }
}

/// Client connections of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionCount {
    /// `max_connections` without the reserved ones.
    pub limit: u64,
    pub open: u64,
}

impl ConnectionCount {
    /// Returns how many connections pgbalancer may use in total. `own`: the number it already has open.
    pub fn available(&self, own: u64) -> u64 {
        self.limit.saturating_sub(self.open.saturating_sub(own))
    }
}

/// A row of pg_stat_replication.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Replica {
    pub application_name: String,
    /// Address of the standby's host; empty if it is unknown.
    pub address: String,
    pub state: String,
    pub sync_state: String,
    /// Null in PostgreSQL if the standby has caught up and nothing is being written.
    pub lag_micros: Option<u64>,
    /// Position that the standby has confirmed to have on its disk.
    pub flushed: Option<Lsn>,
}

/// Server that a standby streams from (pg_stat_wal_receiver).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upstream {
    pub host: String,
    pub port: u16,
}

/// Result of querying one node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "most replies are answers, and there is one per node")]
pub enum Reply {
    /// Not queried: there is no login for the check, or the clustering mode has no roles.
    NotQueried,
    /// No answer before the end of the round.
    TimedOut,
    /// Connection, login or query failed.
    Failed(Unreachable),
    /// The server is running, but refuses the login or a query, for this reason.
    Refused(String),
    Answered(Answer),
}

/// Why a node has given no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Unreachable {
    /// For people only. It may contain a host name or a message of the server.
    pub reason: String,
    /// True if the connection error shows that no server is listening.
    pub is_port_closed: bool,
}

impl Unreachable {
    /// Classifies the error of a login or a query.
    pub fn of(error: &ClientError) -> Unreachable {
        Unreachable { reason: error.to_string(), is_port_closed: error.is_server_stopped() }
    }
}

/// A configured node and its reply.
#[derive(Debug, Clone)]
pub struct CheckedNode {
    pub backend: Backend,
    pub status: NodeStatus,
    pub reply: Reply,
}

impl CheckedNode {
    /// Returns the node ID.
    pub fn id(&self) -> NodeId {
        self.backend.id
    }

    pub(super) fn address(&self) -> String {
        format!("{}:{}", self.backend.hostname, self.backend.port)
    }

    /// True if the node is a standby that reports streaming. This stays true for a minute after its upstream goes silent.
    pub fn is_receiving(&self) -> bool {
        self.answer().is_some_and(|answer| answer.is_receiving == Some(true))
    }

    pub(super) fn is_usable(&self) -> bool {
        matches!(self.status, NodeStatus::Waiting | NodeStatus::Up)
    }

    /// Returns the answer, if there is one.
    pub fn answer(&self) -> Option<&Answer> {
        match &self.reply {
            Reply::Answered(answer) => Some(answer),
            _ => None,
        }
    }

    /// True for a standby whose replay waits for a session.
    pub fn is_blocked(&self) -> bool {
        self.answer().is_some_and(|answer| answer.startup_wait == StartupWait::Session)
    }

    /// Returns how much the operator wants the node as a primary; higher is better.
    pub(super) fn eligibility(&self) -> (u32, bool) {
        (self.backend.priority, self.answer().is_none_or(|answer| !answer.is_delayed))
    }

    /// As `eligibility`, and then the number of failover slots that its promotion would save.
    pub(super) fn preference(&self) -> impl Ord + use<> {
        (self.eligibility(), self.count_usable_slots().0)
    }

    pub(super) fn timeline(&self) -> Option<u32> {
        Some(self.answer()?.branch()?.timeline)
    }

    /// True if the node reports that it is a primary.
    pub fn claims_primary(&self) -> bool {
        self.answer().is_some_and(|answer| !answer.in_recovery)
    }

    /// True if the server is running, even if it refuses the login of the check.
    pub(super) fn is_running(&self) -> bool {
        matches!(self.reply, Reply::Answered(_) | Reply::Refused(_))
    }

    /// True if the node was queried but did not answer.
    pub(super) fn is_silent(&self) -> bool {
        matches!(self.reply, Reply::TimedOut | Reply::Failed(_) | Reply::Refused(_))
    }
}

/// Parameters of the evaluation.
#[derive(Debug, Clone)]
pub struct Rules {
    /// Nodes have roles, so a primary stays the primary until another one is found.
    pub has_roles: bool,
    pub log_standby_delay: LogStandbyDelay,
    /// `delay_threshold` in bytes; 0 disables it.
    pub delay_threshold: u64,
    /// `delay_threshold_by_time` in microseconds; replaces `delay_threshold` unless it is 0.
    pub delay_threshold_micros: u64,
    /// `detach_false_primary`.
    pub detach_false_primary: bool,
    /// See [`super::promotion::Policy::is_sole_promoter`].
    pub is_sole_promoter: bool,
    /// See [`super::promotion::Policy::is_only_instance`].
    pub is_only_instance: bool,
    /// See [`state::config::Config::defers_to_site`].
    pub defers_to_site: bool,
    /// `failover_by_sql`.
    pub changes_servers: bool,
    /// `failover_by_sql` without `failover_command`. Another member may be the one that promotes.
    pub promotes_by_sql: bool,
    /// Whether an external manager names the primary.
    pub leadership: Leadership,
    /// Last output of `replication_delay_source_cmd`, if that is set; empty if the command failed.
    pub external_delays: Option<Delays>,
}

/// Results of a round.
#[derive(Debug, Clone, Default)]
pub struct Findings {
    pub probes: Vec<(NodeId, Probe)>,
    /// The primary, if it differs from the current one.
    pub new_primary: Option<Option<NodeId>>,
    /// Detached or waiting nodes that answer; true for a standby that streams from the primary.
    pub responding_nodes: Vec<(NodeId, bool)>,
    /// The detached node that is the only primary and has no successor.
    pub returned_primary: Option<NodeId>,
    /// True if `returned_primary` was the last primary in use, or was promoted after it.
    pub is_returned_latest: bool,
    /// Standbys that have failed for some seconds, each with the reason.
    pub dead_standbys: Vec<(NodeId, String)>,
    /// False primaries to detach, each with the reason.
    pub false_primaries: Vec<(NodeId, String)>,
    /// The primary is uncertain, so the next round should follow soon.
    pub primary_uncertain: bool,
    /// A node has failed or does not follow the primary. Its recovery needs further rounds.
    pub has_fault: bool,
    /// Report for the failover manager; `None` if neither this round nor the previous one found a problem.
    pub report: Option<Report>,
    pub events: Vec<EventNote>,
    pub lines: Vec<Line>,
}

/// How the servers differ from the wanted state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// No node may be used as the primary.
    pub lacks_primary: bool,
    /// The node that was the primary last, if there is none now.
    pub last_primary: Option<NodeId>,
    /// That node was restored or upgraded. The cause is worded to follow "node N".
    pub changed_primary: Option<String>,
    /// Nodes that run as primaries and must not be attached, each with the reason.
    pub rivals: Vec<(NodeId, String)>,
    /// The rivals that were the primary once.
    pub replaced: Vec<NodeId>,
    /// No sound primary runs, so an attach makes a rival the primary. Only if the site decides.
    pub may_rivals_return: bool,
    /// Changes that the servers need.
    pub repairs: Vec<(NodeId, Change)>,
    /// The next change of `synchronous_standby_names`. It must not be passed on before the record is stored.
    pub quorum: Option<QuorumChange>,
}

/// State kept between rounds, so that only changes are logged.
#[derive(Debug, Default)]
pub struct Tracker {
    primary: Option<NodeId>,
    record: Record,
    /// The primary in use and the chosen one in the last round.
    last_round: (Option<NodeId>, Option<NodeId>),
    /// The node that is about to become the primary, and the time of its acceptance.
    accepted: Option<(NodeId, SystemTime)>,
    /// The node that a failover or an operator has chosen, until it answers. A primary that is only inherited ends no dispute.
    chosen: Option<NodeId>,
    /// An operator has chosen that node, whatever it lacks.
    accepts_loss: bool,
    /// The node that was taken for the primary because no node could be queried, until it answers or is replaced.
    guess: Option<NodeId>,
    /// Nodes that have not answered at the start, until there is a primary.
    pub unseen: Vec<NodeId>,
    /// Nodes that an operator has detached. The caller sets this before each round.
    pub detached: Vec<NodeId>,
    last_report: Report,
    warnings: Warnings,
    roles: BTreeMap<NodeId, PgRole>,
    /// Times at which standbys were found to be primaries.
    promotions: BTreeMap<NodeId, SystemTime>,
    failures: BTreeMap<NodeId, String>,
    other_primaries: Vec<NodeId>,
    /// The node that all standbys followed when other primaries were logged last.
    followed_primary: Option<NodeId>,
    false_primary_check: Option<FalsePrimaryCheck>,
    following: Following,
    drills: Drills,
    hidden_timelines: HiddenTimelines,
    misdirected: MisdirectedStandbys,
    quorum: QuorumKeeper,
    dead_standbys: DeadStandbys,
    positions: PositionHistory,
}

/// Primaries found to be false.
/// They are detached only after a second round, because a node that was just demoted may have answered before
/// that.
#[derive(Debug)]
struct FalsePrimaryCheck {
    true_primary: NodeId,
    false_primaries: Vec<NodeId>,
    /// Number of consecutive rounds with this result.
    rounds: u32,
}

impl Tracker {
    /// Creates a tracker that continues with the record of an earlier process.
    pub fn with_record(record: Record) -> Tracker {
        Tracker { record, ..Tracker::default() }
    }

    /// Returns the record after the last round. It must be on the disk before a new primary is announced.
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// Continues with the record of an earlier start, in the place of one that has no primary yet.
    pub fn adopt_record(&mut self, record: Record) {
        self.record = record;
    }

    /// Merges the stored record into the tracker's record, before the queries of a round.
    pub fn merge_record(&mut self, stored: &Record, backends: &[Backend], now: SystemTime) {
        self.record.merge(stored, backends, now);
    }

    /// Accepts a node as the next primary, whatever its history.
    pub fn accept(&mut self, node: NodeId, now: SystemTime) {
        self.accepted = Some((node, now));
        self.chosen = Some(node);
        self.accepts_loss = false;
    }

    /// Notes that an operator has chosen the accepted node. Only then may it be a primary with older data.
    pub fn accept_loss(&mut self) {
        self.accepts_loss = true;
    }

    /// Allows dropping the logical slots of a former primary.
    pub fn give_up_slots(&mut self, backend: &Backend) {
        self.record.slots.give_up(&backend.hostname, backend.port);
    }

    /// Notes that a server which has left the configuration has no copies of slots any more.
    pub fn forget_departed(&mut self, address: &str) {
        self.record.slots.departed.remove(address);
    }

    /// Returns the standbys that have refused connections before and after the start of a session, each with the
    /// reason. Follows `round`. `sessions`: number of sessions at the start and at the end of the round.
    pub fn refusing_standbys(
        &mut self,
        nodes: &[CheckedNode],
        sessions: Range<u64>,
    ) -> Vec<(NodeId, String)> {
        self.dead_standbys.refusing(nodes, sessions)
    }

    /// Evaluates a round. `current` is the primary that is in use now.
    pub fn round(
        &mut self,
        nodes: &[CheckedNode],
        current: Option<NodeId>,
        rules: &Rules,
        now: SystemTime,
    ) -> Findings {
        if rules.defers_to_site {
            let revealed = self.hidden_timelines.reveal(nodes);
            return self.evaluate(&revealed, current, rules, now);
        }
        if !rules.changes_servers {
            return self.evaluate(nodes, current, rules, now);
        }
        let distinct = self.record.without_duplicates(nodes, current.or(self.accepted.map(|(id, _)| id)));
        let mut findings = self.evaluate(&distinct, current, rules, now);
        for node in nodes.iter().filter(|node| distinct.iter().all(|other| other.id() != node.id())) {
            self.warnings.note_duplicate(node.id(), &mut findings.lines);
            let mut choice = Choice::only(None);
            choice.unfit.push(node.id());
            let timeline_state = TimelineState::Duplicate;
            let why = TimelineState::Duplicate.describe().into();
            findings.probes.push((
                node.id(),
                Probe { timeline_state, why, ..row::probe(node, nodes, &choice, rules, now) },
            ));
        }
        findings.probes.sort_by_key(|(id, _)| *id);
        findings
    }

    fn evaluate(
        &mut self,
        nodes: &[CheckedNode],
        current: Option<NodeId>,
        rules: &Rules,
        now: SystemTime,
    ) -> Findings {
        let mut findings = Findings::default();
        let known = if rules.has_roles { current } else { None };
        let (mut choice, assessment) = match rules.leadership {
            Leadership::Unmanaged => self.choose_unmanaged(nodes, known, rules, now, &mut findings),
            Leadership::Managed(leader) => (accept_leader(nodes, known, leader), Assessment::default()),
        };
        choice.unfit = nodes.iter().map(CheckedNode::id).filter(|id| assessment.is_unfit(*id)).collect();
        choice.unfit.retain(|id| Some(*id) != choice.primary);
        self.following.update(nodes, &mut choice, &mut findings);
        self.note_guess(nodes, &choice);
        findings.dead_standbys = self.dead_standbys.update(nodes, choice.primary, now);
        self.note_failures(nodes, &mut findings.lines);
        self.note_roles(nodes, &choice, &mut findings.lines);
        self.note_other_primaries(&choice, rules, &mut findings.lines);
        self.warnings.note_refusals(nodes, &mut findings.lines);
        self.warnings.note_timeline_states(
            nodes,
            &self.record,
            &assessment,
            choice.primary,
            rules,
            &mut findings.lines,
        );
        self.warnings.note_disks(nodes, now, &mut findings.lines);
        self.positions.update(nodes, choice.primary, rules, now);
        for node in nodes {
            let timeline_state = assessment.timeline_state(node.id());
            let is_stalled = self.warnings.is_stalled(node.id());
            let mut probe = row::probe(node, nodes, &choice, rules, now);
            if probe.pg_role == PgRole::Standby && !probe.diverged {
                probe.lag_micros = self.positions.delay(node, probe.lag_micros, now);
            }
            probe.recorded_timeline = self.record.recorded_timeline().unwrap_or(0);
            if let Some(rewind_permit) = self.record.rewind_permit(node, nodes) {
                probe.rewind_timeline = rewind_permit.timeline;
                probe.rewind_as_primary = rewind_permit.was_primary;
            }
            let is_guessed_primary = self.guess == Some(node.id());
            let has_failed = matches!(node.reply, Reply::TimedOut | Reply::Failed(_));
            findings.has_fault |= node.is_usable() && (has_failed || probe.diverged);
            findings
                .probes
                .push((node.id(), Probe { timeline_state, is_stalled, is_guessed_primary, ..probe }));
        }
        delay::push_delay_messages(&findings.probes, choice.primary, rules, &mut findings.lines);
        findings.responding_nodes = responding_nodes(nodes, &choice, rules);
        if choice.primary.is_some() {
            self.unseen.clear();
        }
        findings.returned_primary =
            returned_primary(nodes, &choice, &assessment, rules.leadership, &self.unseen);
        let returned = nodes.iter().find(|node| Some(node.id()) == findings.returned_primary);
        findings.is_returned_latest = returned.is_some_and(|node| {
            rules.leadership != Leadership::Unmanaged || self.record.is_latest(node, nodes)
        });
        findings.primary_uncertain |= choice.is_uncertain(nodes);
        findings.report = self.report(nodes, &assessment, choice.primary, rules, now);
        findings.lines.append(&mut self.quorum.lines);
        if choice.primary != current {
            findings.new_primary = Some(choice.primary);
        }
        findings
    }

    /// Chooses the primary among the eligible servers and records it. Also assesses the nodes against that primary.
    fn choose_unmanaged(
        &mut self,
        nodes: &[CheckedNode],
        current: Option<NodeId>,
        rules: &Rules,
        now: SystemTime,
        findings: &mut Findings,
    ) -> (Choice, Assessment) {
        const ACCEPTANCE_TIME: Duration = Duration::from_secs(10);
        self.record.note_round(nodes, now);
        // An operator, a watchdog member or the program before an upgrade has named the primary.
        if let Some(named) = current
            && current != self.last_round.0
            && current != self.last_round.1
        {
            self.accepted = Some((named, now));
        }
        let is_valid = |(id, at): &(NodeId, SystemTime)| {
            current.map_or(clock::time_between(*at, now) < ACCEPTANCE_TIME, |current| current == *id)
        };
        self.accepted = self.accepted.filter(is_valid);
        let promoted = self.recent_promotions(nodes, now);
        let accepted = self.accepted.map(|(id, _)| id);
        let drills = if rules.defers_to_site { self.drills.find(nodes) } else { Vec::new() };
        self.record.note_drills(nodes, &drills);
        let context = Context {
            current,
            accepted,
            is_sole_promoter: rules.is_sole_promoter,
            is_only_instance: rules.is_only_instance,
            promoted: &promoted,
            defers_to_site: rules.defers_to_site,
            drills: &drills,
        };
        // A service that needs ALWAYS_PRIMARY may have no timelines.
        let has_timelines = nodes.iter().all(|node| !node.backend.always_primary);
        if has_timelines {
            self.note_rollback(nodes, rules, now, findings);
        }
        let judge = |record: &Record, context| {
            if has_timelines { assess(nodes, record, context) } else { Assessment::default() }
        };
        let mut choice = choose(nodes, context, &judge(&self.record, context));
        // Without roles, the first usable node is the main node by definition.
        choice.is_guess &= rules.has_roles;
        if rules.detach_false_primary {
            self.detach(&mut choice, nodes, findings);
        }
        let (_, last_choice) = std::mem::replace(&mut self.last_round, (current, choice.primary));
        let answering = nodes.iter().find(|node| Some(node.id()) == choice.primary && node.claims_primary());
        if let Some(primary) = answering {
            self.accepted = None;
            if rules.defers_to_site {
                self.drills.note_primary(nodes, primary);
                // The assessment as it would be without an operator's command.
                let current = if accepted.is_some() { last_choice } else { current };
                let promoted = if accepted.is_some() { &[] } else { context.promoted };
                let unaided = judge(&self.record, Context { accepted: None, current, promoted, ..context });
                self.note_objection(primary, &unaided, findings);
            }
        }
        if let Some(primary) = choice.primary
            && has_timelines
        {
            self.record.grant_rewind_permits(nodes, primary, self.chosen == Some(primary));
            if let Some(successor) = answering.filter(|_| !rules.is_sole_promoter) {
                self.record.note_unwatched_successor(nodes, successor);
            }
            self.record.note_primary(nodes, primary, now);
            if self.chosen.take_if(|id| *id == primary && answering.is_some()).is_some() {
                self.record.end_disputes(nodes);
            }
        }
        let assessment = judge(&self.record, Context { current: choice.primary, ..context });
        let kept = if choice.primary == current { answering.map(CheckedNode::id) } else { None };
        self.record.note_rivals(nodes, &assessment, kept);
        self.record.end_rewind_permits(nodes, &assessment, &self.detached);
        (choice, assessment)
    }

    /// Reports what speaks against the site's primary. This happens once, since the record then describes that primary.
    fn note_objection(&self, primary: &CheckedNode, assessment: &Assessment, findings: &mut Findings) {
        let id = primary.id();
        if let Some(doubt) = assessment.doubt(id) {
            let difference = match doubt {
                TimelineState::Foreign => "has another system identifier, as after pg_upgrade",
                _ => "lacks WAL of the last primary, as after a restore",
            };
            let line =
                Line::new(Level::Warning, format!("node {id} is used as the primary, but {difference}"));
            findings
                .lines
                .push(line.hint("If its data is right, rebuild the standbys from it. Otherwise stop it."));
        } else if assessment.timeline_state(id).needs_rebuild() {
            let reason = self.record.describe_loss(primary);
            let text = format!("node {id} is the primary by a decision of the site: {reason}");
            findings.lines.push(Line::new(Level::Warning, text));
            findings.events.push(EventNote {
                kind: EventKind::Promotion,
                node: Some(id),
                new: id.to_string(),
                reason,
                ..EventNote::default()
            });
        }
    }

    /// Notes a primary that has returned with older data, and the choice that ends this finding.
    fn note_rollback(
        &mut self,
        nodes: &[CheckedNode],
        rules: &Rules,
        now: SystemTime,
        findings: &mut Findings,
    ) {
        self.warnings.note_lost_wal(nodes, &self.record, &mut findings.lines);
        // Members without a store share no record. The operator's choice reaches them as the primary that the leader names.
        if let Some((id, _)) = self.accepted
            && self.chosen != Some(id)
            && !rules.is_sole_promoter
            && self.record.has_rollback()
        {
            self.record.note_primary(nodes, id, now);
        }
        self.record.note_rollback(nodes, rules.promotes_by_sql, now);
        if self.record.has_rollback() {
            // A primary that was named before the finding is no such choice.
            self.accepted.take_if(|(id, _)| self.chosen != Some(*id) && !rules.is_sole_promoter);
        }
        if let Some((id, _)) = self.accepted
            && self.chosen == Some(id)
            && let Some(restored) = self.record.find_rolled_back(nodes)
            // The failover itself may have promoted the old primary, which drops an incomplete last record.
            && (self.accepts_loss || (restored.id() == id && self.record.is_rollback_a_promotion()))
        {
            self.record.note_primary(nodes, id, now);
        }
    }

    fn report(
        &mut self,
        nodes: &[CheckedNode],
        assessment: &Assessment,
        primary: Option<NodeId>,
        rules: &Rules,
        now: SystemTime,
    ) -> Option<Report> {
        let is_rival = |node: &&CheckedNode| {
            node.claims_primary() && assessment.timeline_state(node.id()).needs_rebuild()
        };
        let rival =
            |node: &CheckedNode| (node.id(), assessment.timeline_state(node.id()).describe().to_owned());
        let answering = nodes.iter().find(|node| Some(node.id()) == primary && node.claims_primary());
        let mut repairs = self.misdirected.find_due_changes(nodes, assessment, answering, now);
        repairs.extend(answering.into_iter().flat_map(|primary| find_repairs(nodes, assessment, primary)));
        repairs.sort_by_key(|(id, _)| *id);
        repairs.dedup();
        let managed = if rules.is_sole_promoter { answering } else { None };
        let last_primary =
            if primary.is_none() { self.record.primary_node(nodes).map(CheckedNode::id) } else { None };
        let changed_primary = nodes.iter().find(|node| Some(node.id()) == last_primary).and_then(|node| {
            let timeline_state = assessment.timeline_state(node.id());
            let advice = self.record.advise(node, timeline_state, None, rules.defers_to_site)?;
            (timeline_state == TimelineState::RolledBack || self.record.is_upgraded(node))
                .then(|| advice.cause.to_owned())
        });
        let report = Report {
            changed_primary,
            lacks_primary: primary.is_none(),
            last_primary,
            rivals: nodes.iter().filter(is_rival).map(rival).collect(),
            replaced: nodes
                .iter()
                .filter(|node| is_rival(node) && self.record.is_former_primary(node, assessment))
                .map(CheckedNode::id)
                .collect(),
            may_rivals_return: rules.defers_to_site
                && nodes.iter().any(|node| is_rival(&node))
                && self.record.is_primary_gone(nodes, assessment),
            repairs,
            quorum: managed
                .and_then(|primary| self.quorum.next_change(nodes, primary, &mut self.record, now)),
        };
        let before = std::mem::replace(&mut self.last_report, report.clone());
        (report != Report::default() || before != report).then_some(report)
    }

    fn note_guess(&mut self, nodes: &[CheckedNode], choice: &Choice) {
        let is_unconfirmed =
            |id: &NodeId| nodes.iter().any(|node| node.id() == *id && node.answer().is_none());
        self.guess =
            choice.primary.filter(|id| choice.is_guess || self.guess == Some(*id)).filter(is_unconfirmed);
    }

    /// Returns the nodes in use that were standbys a minute ago and are primaries now.
    fn recent_promotions(&mut self, nodes: &[CheckedNode], now: SystemTime) -> Vec<NodeId> {
        const RECENT_TIME: Duration = Duration::from_secs(60);
        for node in nodes.iter().filter(|node| node.answer().is_some()) {
            if !node.claims_primary() || !node.is_usable() {
                self.promotions.remove(&node.id());
            } else if self.roles.get(&node.id()) == Some(&PgRole::Standby) {
                self.promotions.insert(node.id(), now);
            }
        }
        let is_recent = |at| clock::time_between(at, now) < RECENT_TIME;
        self.promotions.iter().filter(|(_, at)| is_recent(**at)).map(|(id, _)| *id).collect()
    }

    /// Detaches false primaries (`detach_false_primary`).
    /// The true primary is the one that all standbys follow, or without standbys the chosen one. If the
    /// standbys do not agree, nothing is detached.
    fn detach(&mut self, choice: &mut Choice, nodes: &[CheckedNode], findings: &mut Findings) {
        /// Rounds until the request is repeated, because the supervisor may have refused it.
        const REPEAT_ROUNDS: u32 = 10;
        let before = self.false_primary_check.take();
        let Some((truth, false_ones)) = choice.find_false_primaries(nodes) else { return };
        findings.primary_uncertain = true;
        let same =
            before.filter(|before| before.true_primary == truth && before.false_primaries == false_ones);
        let rounds = same.map_or(1, |before| before.rounds.saturating_add(1));
        self.false_primary_check =
            Some(FalsePrimaryCheck { true_primary: truth, false_primaries: false_ones.clone(), rounds });
        if rounds % REPEAT_ROUNDS != 2 {
            return;
        }
        let why = match choice.owner {
            Some(_) => format!("all standbys follow node {truth}"),
            None => format!("node {truth} is the primary, and there are no standbys"),
        };
        for id in false_ones {
            let (own, all) = primary::standbys_of(id, nodes);
            let text = match choice.owner {
                Some(_) => format!("primary {id} owns only {own} standbys out of {all}"),
                None => format!("node {id} is a false primary"),
            };
            let line = Line::new(Level::Log, format!("verify_backend_node_status: {text}"));
            findings.lines.push(line.detail(format!("Node {truth} is the true primary: {why}.")));
            findings.false_primaries.push((id, format!("false primary: {why}")));
        }
        choice.other_primaries.retain(|id| *id != truth);
        choice.other_primaries.extend(choice.primary.filter(|id| *id != truth));
        choice.primary = Some(truth);
    }

    /// Logs a failing node once, and again only if the reason changes.
    fn note_failures(&mut self, nodes: &[CheckedNode], lines: &mut Vec<Line>) {
        for node in nodes {
            match &node.reply {
                Reply::Failed(Unreachable { reason, .. }) | Reply::Refused(reason)
                    if self.failures.get(&node.id()) != Some(reason) =>
                {
                    let text = format!("replication check of node {}: {reason}", node.id());
                    lines.push(Line::new(Level::Log, text));
                    self.failures.insert(node.id(), reason.clone());
                }
                Reply::Answered(_) => {
                    self.failures.remove(&node.id());
                }
                _ => (),
            }
        }
    }

    fn note_roles(&mut self, nodes: &[CheckedNode], choice: &Choice, lines: &mut Vec<Line>) {
        let known = self.primary;
        let why = |id: NodeId| {
            let of = nodes.iter().find(|node| node.id() == id);
            of.map(|node| format!("node {id} {}", row::why(node, nodes, choice)))
        };
        // Adds the reasons for the roles of the old and the new primary.
        let because = |text: String, now: Option<NodeId>| {
            let old = known.filter(|id| Some(*id) != now);
            let both: Vec<String> = old.into_iter().chain(now).filter_map(why).collect();
            let line = Line::new(Level::Log, text);
            if both.is_empty() { line } else { line.detail(both.join("; ")) }
        };
        // A primary that is kept although it does not answer was not found in this round.
        let found = |id| !nodes.iter().any(|node| node.id() == id && choice.is_kept_unseen(node));
        match choice.primary {
            Some(id) if choice.primary != self.primary && found(id) && self.guess.is_none() => {
                lines.push(because(format!("find_primary_node: primary node is {id}"), choice.primary));
                self.primary = choice.primary;
            }
            None if self.primary.is_some() => {
                lines.push(because("find_primary_node: no primary node found".to_owned(), None));
                self.primary = None;
            }
            _ => (),
        }
        for node in nodes.iter().filter(|node| node.answer().is_some()) {
            let role = row::role(node);
            let known = self.roles.insert(node.id(), role);
            if role == PgRole::Standby && known != Some(role) {
                let text = format!("find_primary_node: standby node is {}", node.id());
                lines.push(Line::new(Level::Log, text));
            }
        }
    }

    /// Logs other primaries once, and again when it becomes known which node the standbys follow.
    fn note_other_primaries(&mut self, choice: &Choice, rules: &Rules, lines: &mut Vec<Line>) {
        let are_new = self.other_primaries != choice.other_primaries;
        let owner_is_new = choice.owner.is_some() && self.followed_primary != choice.owner;
        if let Some(primary) = choice.primary
            && (are_new || owner_is_new)
        {
            for rival in &choice.other_primaries {
                let text = format!(
                    "node {rival} says it is a primary, and so does node {primary}: keeping node {primary}"
                );
                let line = Line::new(Level::Warning, text).detail(format!(
                    "{} No reads are sent to node {rival} or its standbys.",
                    choice.describe_owner()
                ));
                lines.push(if rules.detach_false_primary {
                    line
                } else {
                    line.hint("Stop the false primary, or enable detach_false_primary.")
                });
            }
        }
        self.other_primaries.clone_from(&choice.other_primaries);
        if are_new || owner_is_new {
            self.followed_primary = choice.owner;
        }
    }
}

/// Returns the detached or waiting nodes that answer.
fn responding_nodes(nodes: &[CheckedNode], choice: &Choice, rules: &Rules) -> Vec<(NodeId, bool)> {
    let waits = |node: &&CheckedNode| matches!(node.status, NodeStatus::Down | NodeStatus::Waiting);
    let answering = nodes.iter().filter(waits).filter(|node| node.answer().is_some());
    let primary = nodes.iter().find(|node| Some(node.id()) == choice.primary);
    let streams = |node: &CheckedNode| {
        // `auto_failback` of pgpool-II ignores cascading standbys, but a failover by SQL needs all standbys.
        let cascades = rules.is_sole_promoter && primary::root(node, nodes) == choice.primary;
        // Without `pg_monitor` the sender is hidden, and a managed service has an internal address for it.
        let has_unknown_sender =
            !rules.is_sole_promoter && !nodes.iter().any(|sender| streams_from(node, sender));
        let is_fed_by =
            |primary| cascades || (has_unknown_sender && follows(node, primary, nodes) == Some(true));
        primary
            .is_some_and(|primary| streams_from(node, primary) || (node.is_receiving() && is_fed_by(primary)))
            && !choice.has_diverged(node, nodes)
    };
    answering.map(|node| (node.id(), streams(node))).collect()
}
