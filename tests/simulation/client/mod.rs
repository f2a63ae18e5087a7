//! A client: sends the statements of its script, checks all answers, and records the written rows.

mod belief;
mod check;
mod script;

use std::collections::BTreeSet;

use base::wire::{PROTOCOL_3_0, frontend};

use super::features::{Endpoint, Rules};
use super::rng::Rng;
use super::scenario::Scenario;
use super::schedule::Micros;
use super::statement::Statement;
use super::write_history::{WriteHistory, Writer};
use belief::SessionModel;
use check::{Checker, OutstandingRequest, PartialAnswer, ServerAnswer};
use script::{CopyData, Script};

/// State of a client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// Not connected.
    Disconnected,
    /// Waits for the end of the login.
    LoggingIn,
    /// Logged in.
    LoggedIn,
}

/// A FATAL error that a client has got because a node was lost.
#[derive(Clone, Debug)]
pub(super) struct LossError {
    pub(super) code: String,
    pub(super) message: String,
    /// It concerns a single read outside a transaction, and no part of the answer had arrived.
    pub(super) is_single_read: bool,
    /// The session was pinned, or the statement would have pinned it.
    pub(super) is_pinned: bool,
    /// The client was waiting for an answer.
    pub(super) is_waiting: bool,
    /// An explicit transaction was open or about to begin.
    pub(super) explicit: bool,
    /// COMMIT or ROLLBACK was outstanding.
    pub(super) ends: bool,
    /// COPY FROM STDIN was running.
    pub(super) in_copy: bool,
    pub(super) since: Micros,
}

/// Results of data that a client has received.
#[derive(Debug, Default)]
pub(super) struct Effects {
    pub(super) send: Vec<u8>,
    pub(super) loss_errors: Vec<LossError>,
    /// All answers have arrived, so the client can take its next step.
    pub(super) is_free: bool,
    pub(super) trace: Vec<String>,
}

pub(super) struct Client {
    pub(super) stage: Stage,
    pub(super) connection: Option<usize>,
    pub(super) endpoint: Endpoint,
    rules: Option<Rules>,
    checker: Checker,
    model: SessionModel,
    script: Script,
    copy: Option<CopyData>,
    /// Remaining steps of its script.
    pub(super) steps: u64,
    /// Time since which it has waited for an answer.
    pub(super) waits_since: Option<Micros>,
    /// Number of statements that succeeded.
    pub(super) succeeded: u64,
    /// Statements without an answer when a FATAL error arrived.
    undone: Vec<check::Sent>,
    /// The connection may close: after a FATAL error or Terminate.
    expects_end: bool,
    pub(super) is_leaving: bool,
    refuses_reads: bool,
    /// Its `application_name`, and the value of another startup option.
    startup: [String; 2],
    /// Its session has sent a statement that may leave state on the primary.
    pub(super) may_be_pinned: bool,
    /// It has sent more than one query or batch without waiting.
    is_pipelined: bool,
    /// Its FATAL error has promised that no unanswered statement was committed.
    is_refused: bool,
    pub(super) last_request: LastRequest,
}

/// The last request of a client.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LastRequest {
    pub(super) at: Micros,
    /// Reads only, outside a transaction.
    pub(super) reads: bool,
    pub(super) writes: bool,
    /// It has failed because a node was lost.
    pub(super) failed: bool,
}

impl Client {
    pub(super) fn new(number: usize, mut dice: Rng, scenario: &Scenario) -> Client {
        Client {
            stage: Stage::Disconnected,
            connection: None,
            endpoint: scenario.features.endpoint(number),
            rules: scenario.features.rules,
            checker: Checker::new(),
            model: SessionModel::new(Writer::default(), false, Endpoint::Plain, None),
            script: Script::new(number, dice.split(), scenario),
            copy: None,
            steps: scenario.steps,
            refuses_reads: scenario.refuses_reads(),
            is_pipelined: false,
            startup: [format!("client{}", number % scenario.names), (number % scenario.options).to_string()],
            may_be_pinned: false,
            is_refused: false,
            last_request: LastRequest::default(),
            waits_since: None,
            succeeded: 0,
            undone: Vec::new(),
            expects_end: false,
            is_leaving: false,
        }
    }

    /// Connects; returns the startup message.
    pub(super) fn connect(&mut self, connection: usize, now: Micros) -> Vec<u8> {
        self.connection = Some(connection);
        self.stage = Stage::LoggingIn;
        self.checker = Checker::new();
        self.script.reset_session();
        self.model = SessionModel::new(self.script.writer, self.refuses_reads, self.endpoint, self.rules);
        self.model.requested_at = now;
        self.last_request = LastRequest { at: now, ..LastRequest::default() };
        self.copy = None;
        self.waits_since = Some(now);
        self.expects_end = false;
        self.is_leaving = false;
        let mut packet = Vec::new();
        self.may_be_pinned = false;
        let [name, option] = self.startup.each_ref().map(String::as_str);
        let options = [
            ("user", "u"),
            ("database", self.endpoint.database()),
            ("application_name", name),
            ("sim.option", option),
        ];
        frontend::put_startup(&mut packet, PROTOCOL_3_0, &options);
        packet
    }

    /// True if it is logged in and has no outstanding request.
    pub(super) fn is_free(&self) -> bool {
        self.stage == Stage::LoggedIn && self.checker.outstanding.is_empty() && !self.expects_end
    }

    /// True if it has no open transaction.
    pub(super) fn is_idle(&self) -> bool {
        self.model.status() == base::wire::backend::TxStatus::Idle
    }

    /// Returns the custom settings that its session has had.
    pub(super) fn custom_names(&self) -> &BTreeSet<String> {
        &self.model.server.custom_names
    }

    /// Returns the messages of the next step.
    pub(super) fn next(&mut self, now: Micros, ledger: &mut WriteHistory) -> Vec<u8> {
        self.steps = self.steps.saturating_sub(1);
        let action = self.script.next(&self.model, ledger);
        self.begin(action, now)
    }

    /// Returns the messages for a single statement.
    pub(super) fn send_statement(
        &mut self,
        statement: Statement,
        now: Micros,
        ledger: &mut WriteHistory,
    ) -> Vec<u8> {
        let action = self.script.single_statement(statement, ledger);
        self.begin(action, now)
    }

    /// Returns the messages that write a new row.
    pub(super) fn write(&mut self, now: Micros, ledger: &mut WriteHistory) -> Vec<u8> {
        let id = ledger.add_row(self.script.writer);
        self.send_statement(Statement::Insert(vec![id]), now, ledger)
    }

    fn begin(&mut self, action: script::Action, now: Micros) -> Vec<u8> {
        let sent: Vec<&check::Sent> = action.outstanding.iter().flat_map(OutstandingRequest::sent).collect();
        self.last_request = LastRequest {
            at: now,
            reads: self.is_idle()
                && !sent.is_empty()
                && sent.iter().all(|sent| sent.effective_statement.is_read()),
            writes: sent.iter().any(|sent| !sent.ids.is_empty()),
            failed: false,
        };
        self.may_be_pinned |= sent.iter().any(|sent| sent.effective_statement.pins_session());
        self.checker.outstanding.extend(action.outstanding);
        self.copy = action.copy;
        self.is_leaving = action.terminates;
        let ends = |request: &&OutstandingRequest| {
            matches!(request, OutstandingRequest::Sync | OutstandingRequest::Query(_))
        };
        self.is_pipelined = self.checker.outstanding.iter().filter(ends).count() > 1;
        self.expects_end |= action.terminates;
        self.waits_since = Some(now);
        self.model.requested_at = now;
        self.model.may_be_cancelled = false;
        action.bytes
    }

    /// Handles received bytes. Returns an error if PostgreSQL would not have sent them.
    pub(super) fn receive(
        &mut self,
        bytes: &[u8],
        now: Micros,
        ledger: &mut WriteHistory,
    ) -> Result<Effects, String> {
        let mut effects = Effects::default();
        for answer in self.checker.receive(bytes)? {
            effects.trace.push(answer.describe());
            self.on_answer(answer, &mut effects, ledger)?;
        }
        effects.is_free = self.is_free();
        if effects.is_free {
            self.waits_since = None;
        } else if !bytes.is_empty() {
            self.waits_since = Some(now);
        }
        Ok(effects)
    }

    fn on_answer(
        &mut self,
        answer: ServerAnswer,
        effects: &mut Effects,
        ledger: &mut WriteHistory,
    ) -> Result<(), String> {
        match answer {
            ServerAnswer::LoggedIn => self.stage = Stage::LoggedIn,
            ServerAnswer::Parsed { name, statement } => {
                self.model.prepared(name.clone(), statement.clone());
                if !name.is_empty() {
                    self.script.note_prepared(name, statement);
                }
            }
            ServerAnswer::Closed { name } => {
                self.model.server.prepared.remove(&name);
                self.script.forget(&name);
            }
            ServerAnswer::CopyIn => {
                if let Some(copy) = self.copy.take() {
                    effects.send.extend(copy.data);
                    effects.send.extend(copy.tail);
                }
            }
            ServerAnswer::Completed { sent, tag, rows } => {
                self.model.check_success(&sent, &tag, &rows, ledger)?;
                self.script.note_done(&sent.statement);
                self.succeeded += 1;
            }
            ServerAnswer::Failed { code, message, is_fatal, failed, undone, got } => {
                // These names may or may not exist now.
                for sent in &undone {
                    if let Statement::Deallocate(name) = &sent.statement {
                        self.script.forget(name);
                    }
                    if sent.statement == Statement::DiscardAll {
                        self.script.forget_all();
                    }
                }
                if is_fatal {
                    self.record_loss_error(&code, message, &undone, got, effects);
                    self.is_refused = matches!(code.as_str(), "08006" | "57P03");
                    self.expects_end = true;
                    self.undone = undone;
                    return Ok(());
                }
                if let Some(copy) = self.copy.take() {
                    effects.send.extend(copy.tail);
                }
                self.model.check_error(&code, failed.as_ref(), &undone, ledger)?;
            }
            ServerAnswer::Ready(status) => {
                self.model.check_ready(status, ledger)?;
            }
        }
        Ok(())
    }

    fn record_loss_error(
        &mut self,
        code: &str,
        message: String,
        undone: &[check::Sent],
        got: PartialAnswer,
        effects: &mut Effects,
    ) {
        self.last_request.failed = true;
        let reads = matches!(undone, [sent] if sent.effective_statement.is_read());
        let outside = self.model.status() == base::wire::backend::TxStatus::Idle;
        effects.loss_errors.push(LossError {
            code: code.to_owned(),
            message,
            is_single_read: reads && outside && got == PartialAnswer::default() && !self.is_pipelined,
            is_pinned: self.model.server.is_pinned()
                || undone.iter().any(|sent| sent.statement.pins_session()),
            is_waiting: self.waits_since.is_some(),
            explicit: !outside || undone.iter().any(|sent| sent.statement.controls_transaction()),
            ends: undone.iter().any(|sent| sent.statement.ends_transaction()),
            in_copy: undone.iter().any(|sent| sent.statement == Statement::CopyIn),
            since: self.model.requested_at,
        });
    }

    /// Handles the end of the connection. Returns an error if the client did not have to expect it.
    pub(super) fn closed(&mut self, ledger: &mut WriteHistory) -> Result<(), String> {
        let (_, mut undone) = self.checker.skip(true);
        undone.append(&mut self.undone);
        let is_cut = self.checker.is_mid_long_message();
        if self.checker.has_foreign_bytes() {
            return Err("foreign bytes within a truncated row".to_owned());
        }
        self.stage = Stage::Disconnected;
        self.connection = None;
        self.waits_since = None;
        self.model.check_closed(&undone, std::mem::take(&mut self.is_refused), ledger)?;
        if self.expects_end || is_cut {
            return Ok(());
        }
        Err("the connection closed without a FATAL error".to_owned())
    }

    /// True if an incomplete message was received that is too long for the program to buffer.
    pub(super) fn is_mid_message(&self) -> bool {
        self.checker.is_mid_long_message()
    }

    /// Allows the outstanding request to be cancelled, but no later one.
    pub(super) fn expect_cancellation(&mut self) {
        self.model.may_be_cancelled = true;
    }

    /// Allows the connection to close, because its worker was killed.
    pub(super) fn expect_end(&mut self) {
        self.expects_end = true;
    }

    /// Disconnects.
    pub(super) fn disconnect(&mut self, ledger: &mut WriteHistory) -> Result<(), String> {
        self.expects_end = true;
        self.closed(ledger)
    }

    /// Describes the first outstanding requests.
    pub(super) fn describe_outstanding(&self) -> String {
        let words: Vec<String> = self
            .checker
            .outstanding
            .iter()
            .take(3)
            .map(|owed: &OutstandingRequest| format!("{owed:?}"))
            .collect();
        words.join(", ")
    }
}
