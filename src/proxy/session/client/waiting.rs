//! What a session waits for, and since when. Reports show it, with the statement that no server has received yet.

use std::time::{Duration, Instant};

use super::Client;
use super::context::Ctx;
use crate::pool::{Failure, FailureKind};
use crate::session::halt::{ClusterChange, Halt, NO_NODE_AVAILABLE, NO_STANDBY, WaitFor};
use crate::session::message_state::{ClusterWait, ConnectionWait, MessageState};
use base::sys::clock;
use base::types::NodeId;
use base::wire::backend::TxStatus;
use base::wire::{frame, frontend, sqlstate};
use state::config::ReadAfterWrite;
use state::shm::WaitRow;

impl Client {
    /// Returns the progress of the message at the head of the input.
    #[inline]
    pub(crate) fn message(&self) -> &MessageState {
        &self.message
    }

    #[inline]
    pub(crate) fn message_mut(&mut self) -> &mut MessageState {
        &mut self.message
    }

    /// Drops the state of a consumed or rejected message. Returns true if the message has waited for the cluster.
    #[inline(always)]
    pub(crate) fn end_message(&mut self) -> bool {
        let ended = std::mem::take(&mut self.message);
        ended.rare.used().is_some_and(|rare| rare.cluster.is_some())
    }

    /// Lets the time limit for the next wait for a connection begin anew.
    pub(crate) fn end_connection_wait(&mut self) {
        self.message.connection = ConnectionWait::default();
    }

    /// Drops the results of parser processes after a statement of a replicated script.
    pub(crate) fn forget_parser_jobs(&mut self) {
        if let Some(rare) = self.message.rare.used_mut() {
            rare.parser_jobs.clear();
        }
    }

    /// Returns the text of a Query or Parse message, or else the last statement.
    fn waiting_statement<'a>(&'a self, message: &'a [u8]) -> &'a [u8] {
        let body = frame::body(message);
        let text = match message.first() {
            Some(&frontend::QUERY) => body.split(|byte| *byte == 0).next(),
            Some(&frontend::PARSE) => frontend::parse(body).ok().map(|parse| parse.text),
            _ => None,
        };
        text.unwrap_or(&self.activity.last_statement)
    }

    /// Returns what the session waits for.
    #[inline]
    pub(crate) fn wait(&self) -> Option<WaitFor> {
        self.input.wait
    }

    /// Lets the login, a replicated request or the message at the head of the input wait.
    pub(crate) fn begin_wait(&mut self, reason: WaitFor) {
        self.input.wait = Some(reason);
        if let Some(rare) = self.message.rare.used_mut() {
            // This answer would be too old after another wait, which may take any time.
            if reason != WaitFor::SuperuserCheck {
                rare.superuser_check = None;
            }
            // A response of memcached stays, since it is checked at each use.
            if reason != WaitFor::Memcached && rare.fetch.as_ref().is_some_and(|it| it.response.is_none()) {
                rare.fetch = None;
            }
        }
    }

    /// Lets the session retry what it waits for, at the end of this step.
    #[inline]
    pub fn wake(&mut self) {
        self.input.is_woken = true;
    }

    #[inline]
    pub(crate) fn is_woken(&self) -> bool {
        self.input.is_woken
    }

    /// Ends the wait, since the session is retried now.
    pub(crate) fn end_wait(&mut self) {
        self.input.wait = None;
        self.input.is_woken = false;
    }

    /// True if the buffered input has waited for the catalog.
    pub(crate) fn has_awaited_catalog(&self) -> bool {
        self.input.has_awaited_catalog
    }

    pub(crate) fn begin_catalog_wait(&mut self) {
        self.input.has_awaited_catalog = true;
    }

    /// Lets the next statement require all changes of the catalog up to now.
    #[inline(always)]
    pub(crate) fn forget_catalog_wait(&mut self) {
        self.input.has_awaited_catalog = false;
    }

    /// Retries a statement that waits for the catalog, or the examination of a connection after a transaction.
    pub(crate) fn on_catalog_checked(&mut self) {
        if matches!(self.wait(), None | Some(WaitFor::Catalog | WaitFor::Cluster | WaitFor::InternalQuery)) {
            self.wake();
        }
    }

    /// True if the session waits for a thread that queries a server or derives keys.
    pub(crate) fn awaits_thread(&self) -> bool {
        matches!(
            self.wait(),
            Some(
                WaitFor::UserLookup
                    | WaitFor::KeyDerivation
                    | WaitFor::SuperuserCheck
                    | WaitFor::StoppedNodes
            )
        )
    }

    /// Lets the time limit for the next wait for the cluster begin anew; returns whether one has run.
    #[inline]
    pub(crate) fn end_cluster_wait(&mut self) -> bool {
        self.message.rare.used_mut().is_some_and(|rare| rare.cluster.take().is_some())
    }

    /// Returns since when the session waits for the end of a pause, which does not count towards `failover_wait_timeout`.
    pub(crate) fn paused_since(&mut self, now: Instant) -> Instant {
        let waiting = self.get_or_start_wait(now);
        waiting.since = now;
        *waiting.paused_since.get_or_insert(now)
    }

    fn get_or_start_wait(&mut self, since: Instant) -> &mut ClusterWait {
        self.message.rare.cluster.get_or_insert_with(|| ClusterWait {
            since,
            paused_since: None,
            reported: Vec::new(),
        })
    }

    /// Returns whether to report an unreachable node to the supervisor: once for each waiting statement.
    pub(super) fn should_report(&mut self, now: Instant, node: NodeId) -> bool {
        let reported = &mut self.get_or_start_wait(now).reported;
        let is_news = !reported.contains(&node);
        if is_news {
            reported.push(node);
        }
        is_news
    }
}

impl Ctx<'_> {
    /// Reports the wait of the message at the head of the input, if there is one to report.
    #[inline(never)]
    pub(crate) fn show_wait(&mut self, message: &[u8]) {
        if !self.client.is_active() {
            return;
        }
        let Some(status) = self.client.input.wait.and_then(WaitFor::status) else {
            return;
        };
        let segment = &self.shared.segment;
        let worker = self.shared.worker;
        let slot = self.client.slot().index();
        // A waiting message is retried: the wait has begun before.
        if segment.sessions.status(worker, slot) != status {
            let text = self.client.waiting_statement(message);
            let statement = String::from_utf8_lossy(text.get(..WaitRow::STATEMENT).unwrap_or(text));
            let row = WaitRow { since_millis: clock::unix_millis(), statement: (&*statement).into() };
            segment.sessions.set_wait(worker, slot, status, &row);
            self.client.note_wait_start(self.shared.now);
        }
    }

    /// Ends the report of a wait if the message was answered without a server.
    pub(crate) fn hide_wait(&mut self, transaction: TxStatus) {
        let status = self.shared.segment.sessions.status(self.shared.worker, self.client.slot().index());
        if status.is_waiting() && self.client.is_active() {
            self.client.count_wait(self.shared.now);
            self.update_status(transaction);
        }
    }

    /// Returns whether the session may wait for the cluster until this time limit.
    pub(crate) fn can_wait_for(&mut self, limit: Duration) -> bool {
        // A pause does not count: its servers may be restarting.
        let since = match self.client.message.rare.cluster.as_ref() {
            Some(waiting) if !self.view.paused => waiting.since,
            _ => self.shared.now,
        };
        if since + limit <= self.shared.now {
            return false;
        }
        self.client.get_or_start_wait(since).since = since;
        true
    }

    pub(crate) fn wait_timeout_message(&self, awaited: ClusterChange) -> String {
        let lease_wait = if self.client.is_read_only() { None } else { self.lease_wait() };
        let what = match awaited {
            ClusterChange::Replay(node) => format!("backend {node} may lack data that the session has read"),
            ClusterChange::Primary if self.client.is_read_only() => NO_STANDBY.to_owned(),
            ClusterChange::Primary => lease_wait.clone().unwrap_or_else(|| "no primary".to_owned()),
            ClusterChange::Switchover => "a switchover is in progress".to_owned(),
            ClusterChange::Node(node) => format!("backend {node} cannot be reached"),
            ClusterChange::ConnectionLimit(node) => {
                format!("backend {node} has reached its connection limit")
            }
        };
        match &self.client.message.rare.cluster {
            Some(waiting) => {
                let seconds = self.shared.now.duration_since(waiting.since).as_secs();
                let change = match awaited {
                    ClusterChange::Primary if lease_wait.is_some() => "a change",
                    ClusterChange::Primary => "a new one",
                    ClusterChange::Replay(_) => "its replay",
                    ClusterChange::ConnectionLimit(_) => "a free connection",
                    ClusterChange::Switchover | ClusterChange::Node(_) => "a change",
                };
                format!("{what}: waited {seconds} s for {change}")
            }
            None => what,
        }
    }

    /// Returns the mode that replaces a default `read_after_write = global` for the waiting message, because of other instances.
    #[inline(always)]
    pub(crate) fn mode_for_instances(&self) -> Option<ReadAfterWrite> {
        self.view
            .mode_for_instances
            .filter(|_| self.routes.follows_instances && !self.client.message.has_missed_primary)
    }

    /// Called when a connection could not be opened. The replication check may notice the loss of the primary only a second
    /// later. Returns true if the waiting message should be routed again, because it may have needed the primary only for the
    /// writes of other instances.
    pub(crate) fn note_missed_primary(&mut self, node: NodeId, failure: &Failure) -> bool {
        let is_missed = matches!(failure.kind, FailureKind::Unreachable | FailureKind::Unavailable)
            && self.view.primary == Some(node)
            && self.mode_for_instances().is_some();
        self.client.message.has_missed_primary |= is_missed;
        is_missed
    }

    /// Like `can_wait_for`, with `failover_wait_timeout`.
    pub(crate) fn can_keep_waiting(&mut self) -> bool {
        self.can_wait_for(self.config.failover_wait_timeout)
    }

    /// Lets the session wait, or ends it. A kind of session that can query a server or continue after an error has done that
    /// before.
    pub(crate) fn halt(&mut self, halt: Halt) {
        match halt {
            Halt::Incomplete => {}
            Halt::Wait(reason) => self.client.begin_wait(reason),
            Halt::QueryFirst(_) => self.fatal(sqlstate::CANNOT_CONNECT_NOW, NO_NODE_AVAILABLE),
            Halt::Reject(error) => self.end_with_error(&error),
            Halt::Close(error) => {
                let (code, message, hint) = *error;
                self.fatal_with(code, &message, None, hint);
            }
        }
    }
}
