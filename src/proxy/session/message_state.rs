//! What a session remembers about the message at the head of its input.
//!
//! A message that waits is handled again from its first byte. `MessageState` keeps its progress between these tries, and
//! `Client::end_message` drops it when the message is consumed or rejected. So no later message can inherit an answer or a
//! time limit. A login, and a running request of a replicated session, use the same value for their waits.
//!
//! Like `Core`, this is plain data. The logic stays in the modules that wait.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::session::on_demand::OnDemand;
use crate::session::report_job::PendingReport;
use admin::AdminError;
use auth::pgclient::superuser::SuperuserCheck;
use base::types::NodeId;
use routing::cache::EntryName;
use routing::parser::Job;
use sql::{ParsedQuery, SetConfig};

/// Progress of the message at the head of the input.
#[derive(Default)]
pub(crate) struct MessageState {
    /// Not boxed: under load, most statements wait for a connection.
    pub(super) connection: ConnectionWait,
    pub(super) rare: OnDemand<RareWaits>,
    /// `log_client_messages` has logged the message.
    pub(super) is_logged: bool,
    /// A read batch has given the message back, and no other batch may take it.
    pub(super) must_run_alone: bool,
    /// `report_earlier_reads` has sent its statement.
    pub(super) has_reported_reads: bool,
    /// The open sync group has failed because this message could not join it (`Core::end_sync_group`).
    pub(super) has_failed_group: bool,
    /// The message could not connect to the primary, so it no longer waits for the writes of other instances.
    pub(super) has_missed_primary: bool,
}

/// Wait for a server connection that other sessions use.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct ConnectionWait {
    pub(super) since: Option<Instant>,
    /// The client has received the notice of `query_wait_notify`.
    pub(super) has_told_client: bool,
    /// The message has returned a connection to the write node in order to wait for another node.
    pub(super) has_left_write_node: bool,
    /// The message is a SET that the next connection may have run already. So `add_server` leaves the settings of that
    /// connection unchanged.
    pub(super) awaits_repetition: bool,
    /// The message begins a request whose Sync follows after this one statement.
    pub(super) is_whole_request: bool,
    /// The custom settings that its connection may have, or that it may have any (`settings/custom_names.rs`).
    pub(super) setting_bits: u16,
    pub(super) takes_any_names: bool,
    /// The message can tell NULL from `''` even for a setting for which the code of the database cannot.
    pub(super) needs_own_names: bool,
}

/// Waits that few messages have.
#[derive(Default)]
pub(crate) struct RareWaits {
    pub(super) cluster: Option<ClusterWait>,
    pub(super) catch_up: Option<CatchUp>,
    /// The calls of `set_config` in the statement of a Parse or Bind, with the values of the Binds before the next Sync.
    pub(super) bound_calls: Vec<SetConfig>,
    pub(super) parser_jobs: Vec<ParserJob>,
    /// The key under which the worker lacks the answer to the request.
    pub(super) missing_answer: Option<u64>,
    pub(super) fetch: Option<Fetch>,
    pub(super) command: Option<PendingCommand>,
    pub(super) report: Option<PendingReport>,
    pub(super) signal: Option<PendingSignal>,
    pub(super) superuser_check: Option<Arc<SuperuserCheck>>,
    /// End of the wait for a round of the replication check.
    pub(super) role_check_until: Option<Instant>,
    #[cfg(test)]
    pub(super) wait_points: std::collections::HashMap<&'static std::panic::Location<'static>, WaitPoint>,
}

share_default!(RareWaits);

/// Wait for a change of the cluster.
pub(crate) struct ClusterWait {
    pub(super) since: Instant,
    /// Start of the wait because of a pause.
    pub(super) paused_since: Option<Instant>,
    /// Nodes that were reported to the supervisor as unreachable.
    pub(super) reported: Vec<NodeId>,
}

/// Wait of a read for a standby (`node_choice/catch_up.rs`).
#[derive(Clone, Copy)]
pub(crate) struct CatchUp {
    pub(super) since: Instant,
    /// The same time on the clock that all processes share.
    pub(super) since_micros: u64,
    pub(super) goal: Option<Goal>,
    pub(super) next_query: Instant,
    /// Number of the queries to standbys so far, and of failed ones to the primary.
    pub(super) answers: usize,
}

/// A WAL position of the primary that a read has queried.
#[derive(Clone, Copy)]
pub(crate) struct Goal {
    pub(super) lsn: u64,
    /// The commit number that was taken before the query.
    pub(super) commit: u64,
    /// The value of `CommitLog::primary_changes` at the answer.
    pub(super) primary_changes: u64,
}

/// A job of a parser process.
pub(crate) struct ParserJob {
    pub(super) job: Arc<Job>,
    /// Its answer, if that is a parse result.
    pub(super) query: Option<Rc<ParsedQuery>>,
}

/// A request to memcached.
pub(crate) struct Fetch {
    pub(super) name: EntryName,
    /// The response, once received; `Some(None)`: memcached has no such entry.
    pub(super) response: Option<Option<Vec<u8>>>,
}

/// A command that was sent to the supervisor.
pub(crate) struct PendingCommand {
    /// Distinguishes it from earlier commands.
    pub(super) number: u64,
    /// Answer of the supervisor.
    pub(super) result: Option<Result<(), AdminError>>,
}

/// A call of `pg_cancel_backend()` or `pg_terminate_backend()` for a session.
pub(crate) struct PendingSignal {
    pub(super) pid: i32,
    pub(super) terminates: bool,
    /// Whether a session has received the signal; `None` until that is known.
    pub(super) is_delivered: Option<bool>,
}

/// When a message continues after a wait that `Ctx::may_wait_here` has forced.
#[cfg(test)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForcedWaits {
    /// At once, so the session keeps its connections.
    WithinStep,
    /// When the test wakes the session, which returns its spare connections meanwhile.
    UntilWoken,
}

/// What a message has done at one call of `Ctx::may_wait_here`.
#[cfg(test)]
#[derive(Default)]
pub(crate) struct WaitPoint {
    /// Passes since the last forced wait.
    pub(super) passes: u32,
    pub(super) waits: u32,
}

impl MessageState {
    /// True if no message has left anything here.
    pub(crate) fn is_empty(&self) -> bool {
        let MessageState {
            connection,
            rare,
            is_logged,
            must_run_alone,
            has_reported_reads,
            has_failed_group,
            has_missed_primary,
        } = self;
        *connection == ConnectionWait::default()
            && rare.used().is_none()
            && !is_logged
            && !must_run_alone
            && !has_reported_reads
            && !has_failed_group
            && !has_missed_primary
    }
}

impl ConnectionWait {
    /// Returns how long the message has waited.
    pub(crate) fn duration(&self, now: Instant) -> Duration {
        self.since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Forgets the waiting time, as the message has received a connection. It may need a second one.
    pub(crate) fn stop_clock(&mut self) {
        self.since = None;
        self.has_told_client = false;
    }
}
