//! Counts the statements of a session by fingerprint.

use std::cell::Cell;
use std::rc::Rc;

use super::Client;
use super::context::Ctx;
use crate::session::worker_state::{TrackedStatement, statement_owner};
use base::types::NodeId;
use base::wire::{backend, frame};
use routing::route::{CounterClass, statement_class};
use sql::ParsedQuery;
use state::shm::{
    CountedFailure, ErrorGroup, MAX_STATEMENT_TEXT, PinCause, StatementCount, StatementDetails,
    StatementLabel, Unprepared,
};

/// What the statistics remember of a session.
#[derive(Default)]
pub(super) struct Statistics {
    /// Identifies the user and database; 0 before the login.
    owner: u64,
    /// Waiting time that belongs to the next statement, up to 71 minutes.
    pub(super) wait_micros: u32,
    /// Fingerprint of the statement that a pin is counted for, and whether its text shows that it leaves state.
    pin_source: Cell<Option<Box<(u64, bool)>>>,
    /// Why the next statement runs as its original text, if it does.
    unprepared: Cell<Option<Unprepared>>,
}

impl Client {
    /// Returns the reason that was recorded for the next statement.
    #[inline(always)]
    pub(crate) fn unprepared(&self) -> Option<Unprepared> {
        self.activity.statistics.unprepared.get()
    }

    /// Records why the next statement runs as its original text. `None`: the client has prepared it.
    #[inline(always)]
    pub(crate) fn note_unprepared(&self, reason: Option<Unprepared>) {
        self.activity.statistics.unprepared.set(reason);
    }
}

impl Statistics {
    pub(super) fn new(client: &Client) -> Statistics {
        Statistics { owner: statement_owner(client.user(), &client.key().database), ..Statistics::default() }
    }
}

/// One execution of a statement. It is counted at its end, so that a replay does not count twice.
pub(crate) struct Call {
    statement: Rc<TrackedStatement>,
    rows: u64,
    /// Routing rule, if it runs on the primary.
    rule: Option<u8>,
    has_failed: bool,
    /// The call fetches more rows of an earlier call.
    is_continued: bool,
    unprepared: Option<Unprepared>,
}

impl Call {
    /// Adds to a counter of its statement.
    pub(crate) fn add(&self, count: StatementCount, more: u64) {
        self.statement.slot().add(count, more);
    }

    /// Counts that a prepared form has answered it.
    pub(crate) fn count_prepared(&mut self) {
        self.unprepared = None;
        self.add(StatementCount::Prepared, 1);
    }

    /// Records why its prepared form was given up.
    pub(crate) fn note_failed_speculation(&mut self, reason: Unprepared) {
        self.unprepared = Some(reason);
    }

    #[inline]
    pub(crate) fn add_rows(&mut self, rows: u64) {
        self.rows = self.rows.wrapping_add(rows);
    }

    pub(crate) fn fingerprint(&self) -> u64 {
        self.statement.slot().label().fingerprint
    }

    pub(crate) fn fail(&mut self) {
        self.has_failed = true;
    }

    pub(crate) fn mark_continued(&mut self) {
        self.is_continued = true;
    }

    /// Counts the call. `run`: its node and microseconds, if a server has received it.
    #[inline(always)]
    pub(crate) fn end(&self, run: Option<(NodeId, u64)>) {
        let slot = self.statement.slot();
        slot.add(StatementCount::Rows, self.rows);
        slot.add(StatementCount::Micros, run.map_or(0, |(_, micros)| micros));
        if self.has_failed {
            slot.add(StatementCount::Errors, 1);
        }
        if self.is_continued {
            return;
        }
        slot.add(StatementCount::Calls, 1);
        if let Some((node, micros)) = run {
            slot.add(StatementCount::Node(node), 1);
            slot.add(StatementCount::Duration(micros), 1);
            if let Some(reason) = self.unprepared {
                slot.add(StatementCount::Unprepared(reason), 1);
            }
        }
        if let Some(rule) = self.rule {
            slot.add(StatementCount::Rule(rule.into()), 1);
        }
    }
}

impl Ctx<'_> {
    /// Returns the row of a statement; `None` if there are no statistics.
    #[inline(always)]
    pub(crate) fn tracked_statement(
        &mut self,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<Rc<TrackedStatement>> {
        let owner = self.client.activity.statistics.owner;
        let known = self.shared.statements.as_ref()?.find(owner, query.fingerprint(text).key);
        known.cloned().or_else(|| self.track_statement(query, text))
    }

    #[cold]
    fn track_statement(&mut self, query: &ParsedQuery, text: &[u8]) -> Option<Rc<TrackedStatement>> {
        let label = StatementLabel {
            fingerprint: query.fingerprint(text).key,
            user: self.client.user().into(),
            database: self.client.key().database.as_str().into(),
            is_read: matches!(query.single().map(statement_class), Some(CounterClass::Select)),
        };
        let text = sql::summary(text, query.parse, MAX_STATEMENT_TEXT);
        let owner = self.client.activity.statistics.owner;
        Some(self.shared.statements.as_mut()?.add(owner, &label, &text, self.shared.now))
    }

    /// Ends the wait of a statement, and begins its call. `route`: its node and routing rule, if a server gets it.
    #[inline(always)]
    pub(crate) fn begin_call(
        &mut self,
        query: &ParsedQuery,
        text: &[u8],
        route: Option<(NodeId, u8)>,
    ) -> Option<Call> {
        self.client.count_wait(self.shared.now);
        let statement = self.tracked_statement(query, text)?;
        self.shared.segment.sessions.set_fingerprint(
            self.shared.worker,
            self.client.slot().index(),
            query.fingerprint(text).key,
        );
        let waited = &mut self.client.activity.statistics.wait_micros;
        if *waited != 0 {
            statement.slot().add(StatementCount::WaitMicros, std::mem::take(waited).into());
        }
        let rule = route.filter(|(node, _)| self.shared.cluster.primary == Some(*node)).map(|(_, rule)| rule);
        let unprepared = self.client.activity.statistics.unprepared.take();
        Some(Call { statement, unprepared, rows: 0, rule, has_failed: false, is_continued: false })
    }

    /// Counts a call that has failed before its execution. Its statement becomes the last one of the session, also if it is unknown.
    pub(crate) fn count_failed_call(&mut self, statement: Option<(&ParsedQuery, &[u8])>) {
        match statement.and_then(|(query, text)| self.begin_call(query, text, None)) {
            Some(mut call) => {
                call.fail();
                call.end(None);
            }
            None => self.shared.segment.sessions.set_fingerprint(
                self.shared.worker,
                self.client.slot().index(),
                0,
            ),
        }
    }

    /// Returns the fingerprint of the last call that the session has begun; 0 if it is unknown.
    pub(crate) fn last_fingerprint(&self) -> u64 {
        self.shared.segment.sessions.fingerprint(self.shared.worker, self.client.slot().index())
    }

    /// Counts an error that the client gets in its group. `fingerprint`: 0 without a known statement.
    #[cold]
    pub(crate) fn group_error(&self, sqlstate: &[u8], fingerprint: u64) {
        let mut error = ErrorGroup {
            sqlstate: sqlstate.escape_ascii().to_string().as_str().into(),
            fingerprint,
            last_at: self.shared.clock.unix_now,
            ..ErrorGroup::default()
        };
        // Before the login, any client could displace all groups with invented names.
        if self.client.activity.statistics.owner != 0 {
            error.user = self.client.user().into();
            error.database = self.client.key().database.as_str().into();
        }
        self.shared.segment.errors.count(self.shared.worker, &error);
    }

    /// Calls `group_error` if these messages for the client contain an ErrorResponse.
    pub(crate) fn group_error_in(&self, messages: &[u8], fingerprint: u64) {
        if let Some((_, error)) =
            frame::messages(messages).find(|(header, _)| header.kind == backend::ERROR_RESPONSE)
        {
            self.group_error(backend::error(frame::body(error)).unwrap_or_default().code, fingerprint);
        }
    }

    /// Counts an error that the client gets from pgbalancer, and not from a server.
    pub(crate) fn count_own_error(&self) {
        self.shared.segment.failures.count(CountedFailure::OwnError);
    }

    /// Records a statement that may pin the session, which shows only after its transaction.
    /// `is_evident`: its text shows the state. Within a transaction, such a statement takes precedence.
    pub(crate) fn note_pin_source(&self, fingerprint: u64, is_evident: bool, in_transaction: bool) {
        let place = &self.client.activity.statistics.pin_source;
        let mut source = place.take().unwrap_or_default();
        if is_evident || !(in_transaction && source.1) {
            *source = (fingerprint, is_evident);
        }
        place.set(Some(source));
    }

    /// Counts a new pin of the session for the statement that has caused it.
    pub(crate) fn count_pin(&self, pin: PinCause, detail: &str) {
        use PinCause::{OwnParameters, RawMode, SessionObject};
        let Statistics { owner, pin_source, .. } = &self.client.activity.statistics;
        if !matches!(pin, PinCause::None | SessionObject | OwnParameters | RawMode)
            && let Some(source) = pin_source.take()
            && let Some(statement) =
                self.shared.statements.as_ref().and_then(|all| all.find(*owner, source.0))
        {
            let slot = statement.slot();
            slot.add(StatementCount::Pin(pin), 1);
            slot.set_details(&StatementDetails { pin, of_pin: detail.into(), ..slot.details() });
        }
    }
}
