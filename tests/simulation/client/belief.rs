//! Expected state of a session: a model of a server with only this client, updated by its answers.
//!
//! An answer that this server would not give is an error. The loss of a node either goes unnoticed, or ends the session.

use std::collections::{BTreeMap, BTreeSet};

use base::wire::backend::TxStatus;

use super::super::features::{Endpoint, Rules};
use super::super::postgres::{ServerSession, SharedState, Storage};
use super::super::rng::Rng;
use super::super::schedule::Micros;
use super::super::statement::{Id, Statement};
use super::super::write_history::{WriteHistory, WriteOutcome, Writer};
use super::check::{Rows, Sent, ServerAnswer};

/// Expected state of a session.
pub(in crate::simulation) struct SessionModel {
    pub(in crate::simulation) server: ServerSession,
    /// The client's session, and the time of its last request.
    pub(super) reader: Writer,
    pub(super) requested_at: Micros,
    /// A standby may reject reads with 25006.
    pub(super) refuses_reads: bool,
    /// The client has sent a cancel request since its last request.
    pub(super) may_be_cancelled: bool,
    endpoint: Endpoint,
    rules: Option<Rules>,
    storage: Storage,
    /// Number of the model's commits that are recorded in the write history.
    recorded_commits: usize,
    /// Rows with an outcome that depends on the open transaction or batch.
    open: Vec<Id>,
    /// The open transaction has set a savepoint.
    has_used_savepoints: bool,
    /// Number of commits that the open transaction has seen with its first `Statement::CountCommits`.
    seen_commits: Option<String>,
    failed: bool,
    dice: Rng,
    number: u64,
}

/// Error text if an answer is wrong.
type CheckResult = Result<(), String>;

impl SessionModel {
    pub(super) fn new(
        reader: Writer,
        refuses_reads: bool,
        endpoint: Endpoint,
        rules: Option<Rules>,
    ) -> SessionModel {
        let mut server = ServerSession::new();
        server.is_read_only_by_default = endpoint.is_read_only();
        SessionModel {
            server,
            endpoint,
            rules,
            reader,
            requested_at: 0,
            refuses_reads,
            may_be_cancelled: false,
            storage: Storage::new(false, false),
            recorded_commits: 0,
            open: Vec::new(),
            has_used_savepoints: false,
            seen_commits: None,
            failed: false,
            dice: Rng::new(0),
            number: 0,
        }
    }

    pub(super) fn status(&self) -> TxStatus {
        self.server.status
    }

    /// Records a prepared statement.
    pub(super) fn prepared(&mut self, name: String, statement: Statement) {
        self.server.prepared.insert(name, statement);
    }

    fn run(&mut self, statement: &Statement, ids: &[Id]) -> Result<(u64, Option<String>, String), String> {
        let (mut executed, mut writes) = (BTreeMap::new(), 0);
        let mut shared = SharedState {
            dice: &mut self.dice,
            last_number: &mut self.number,
            executed: &mut executed,
            writes: &mut writes,
        };
        if *statement == Statement::CopyIn {
            let result = self.server.may_run(statement);
            let result = result.and_then(|()| self.server.write(ids, &self.storage, &mut shared));
            return result
                .map(|()| (0, None, format!("COPY {}", ids.len())))
                .map_err(|refusal| refusal.0.into());
        }
        let reply = self.server.run(statement, ids.first().copied(), &mut self.storage, &mut shared);
        let reply = reply.map_err(|refusal| refusal.0.to_owned())?;
        let value = reply.rows.first().and_then(|row| row.last()).cloned();
        Ok((reply.rows.len() as u64, value, reply.tag))
    }

    /// Checks the answer to a statement that has succeeded.
    pub(super) fn check_success(
        &mut self,
        sent: &Sent,
        tag: &str,
        rows: &Rows,
        ledger: &mut WriteHistory,
    ) -> CheckResult {
        let statement = &sent.statement;
        if self.rules.is_some_and(|rules| rules.must_block(statement, self.requested_at, ledger.now)) {
            return Err(format!("{statement} succeeded, although it is blocked"));
        }
        self.check_settings(statement, rows)?;
        self.open.extend_from_slice(&sent.ids);
        let (count, value, expected) = match self.run(statement, &sent.ids) {
            Ok(reply) => reply,
            Err(code) => return Err(format!("{statement} succeeded, expected error {code}")),
        };
        if let Statement::SelectById(id) = sent.effective_statement {
            ledger.check_read(id, rows.count > 0, self.reader, self.requested_at)?;
        } else if (rows.count, tag) != (count, &expected) && sent.effective_statement != Statement::Empty {
            return Err(format!(
                "{statement} returned {} rows, {tag}; expected {count}, {expected}",
                rows.count
            ));
        }
        let certain = matches!(
            sent.effective_statement,
            Statement::Show(_) | Statement::Unlock(_) | Statement::Fetch(_) | Statement::ListeningChannels
        );
        if certain && rows.value != value {
            return Err(format!("{statement} returned {:?}, expected {value:?}", rows.value));
        }
        match statement {
            Statement::Savepoint(_) => self.has_used_savepoints = true,
            Statement::CountCommits => {
                let first = self.seen_commits.get_or_insert_with(|| rows.value.clone().unwrap_or_default());
                if rows.value.as_ref() != Some(first) {
                    return Err(format!("the snapshot has changed from {first} commits to {:?}", rows.value));
                }
            }
            _ => {}
        }
        if statement.ends_transaction() {
            self.record_outcomes(ledger)?;
        }
        Ok(())
    }

    /// Checks that the rows come from a connection of the endpoint, with the settings of the session.
    fn check_settings(&self, statement: &Statement, rows: &Rows) -> CheckResult {
        let Some(execution) = &rows.execution else { return Ok(()) };
        let alias = if self.endpoint == Endpoint::Alias { self.endpoint.database() } else { "" };
        let (mut found, value) = (execution.split('/').skip(1), self.server.setting("sim.a"));
        if found.next() != Some(alias) || found.next() != Some(value) {
            return Err(format!("{statement} ran as {execution}, expected the settings {alias}/{value}"));
        }
        Ok(())
    }

    /// Records the outcome of the open rows: committed if the model has committed them.
    fn record_outcomes(&mut self, ledger: &mut WriteHistory) -> CheckResult {
        let committed: BTreeSet<Id> = self.storage.log[self.recorded_commits..]
            .iter()
            .flat_map(|record| record.ids.iter().copied())
            .collect();
        self.recorded_commits = self.storage.log.len();
        for id in std::mem::take(&mut self.open) {
            ledger.record_outcome(
                id,
                if committed.contains(&id) { WriteOutcome::Acknowledged } else { WriteOutcome::Refused },
            )?;
        }
        (self.has_used_savepoints, self.seen_commits) = (false, None);
        Ok(())
    }

    /// Checks an error.
    pub(super) fn check_error(
        &mut self,
        code: &str,
        failed: Option<&Statement>,
        undone: &[Sent],
        ledger: &mut WriteHistory,
    ) -> CheckResult {
        self.failed = true;
        let sent: Vec<Id> = undone.iter().flat_map(|sent| sent.ids.iter().copied()).collect();
        match code {
            "57B01" => self.expect_block(failed.or(undone.first().map(|it| &it.statement)), ledger.now)?,
            "57014" if self.may_be_cancelled => {}
            // The statement would have needed a second snapshot.
            "40001" if self.server.keeps_snapshot => {}
            _ => self.expect_error(code, failed, undone)?,
        }
        self.open.extend(sent);
        self.server.fail();
        Ok(())
    }

    /// Checks that a rule blocks the statement.
    fn expect_block(&self, failed: Option<&Statement>, now: Micros) -> CheckResult {
        match self.rules.zip(failed) {
            Some((rules, statement)) if rules.may_block(statement, self.requested_at, now) => Ok(()),
            _ => Err(format!("{failed:?} was blocked without a rule")),
        }
    }

    /// Checks that PostgreSQL would have reported the same error.
    fn expect_error(&mut self, code: &str, failed: Option<&Statement>, undone: &[Sent]) -> CheckResult {
        let Some(statement) = failed else { return Err(format!("error {code} without a statement")) };
        if code == "25P02"
            && self.status() == TxStatus::Failed
            && matches!(statement, Statement::RollbackTo(_))
            && !self.has_used_savepoints
        {
            // pgbalancer has rejected a statement before any server knew of the transaction.
            return Ok(());
        }
        let writes = !statement.is_read() && !statement.controls_transaction();
        if code == "25006" && (writes || self.refuses_reads) {
            // The former primary has become a standby.
            return Ok(());
        }
        if *statement == Statement::CopyIn && code == "57014" {
            return Ok(());
        }
        let ids = undone.first().map(|sent| sent.ids.clone()).unwrap_or_default();
        match self.run(statement, &ids) {
            Err(expected) if expected == code => Ok(()),
            Err(expected) => Err(format!("{statement} failed with {code}, expected {expected}")),
            Ok(_) => Err(format!("{statement} failed with {code}, expected success")),
        }
    }

    /// Checks the transaction status of a ReadyForQuery.
    pub(super) fn check_ready(&mut self, status: TxStatus, ledger: &mut WriteHistory) -> CheckResult {
        let failed = std::mem::take(&mut self.failed);
        if !failed {
            let (mut executed, mut writes) = (BTreeMap::new(), 0);
            let mut shared = SharedState {
                dice: &mut self.dice,
                last_number: &mut self.number,
                executed: &mut executed,
                writes: &mut writes,
            };
            self.server.end_implicit(&mut self.storage, &mut shared);
        }
        if self.status() != status {
            return Err(format!("transaction status {status:?}, expected {:?}", self.status()));
        }
        if status == TxStatus::Idle {
            self.record_outcomes(ledger)?;
        }
        Ok(())
    }

    /// Handles the end of the connection; `undone` has the statements without an answer. `is_refused`: the last error has
    /// promised that none of them was committed.
    pub(super) fn check_closed(
        &mut self,
        undone: &[Sent],
        is_refused: bool,
        ledger: &mut WriteHistory,
    ) -> CheckResult {
        let explicit = self.status() != TxStatus::Idle;
        let ends = undone.iter().any(|sent| sent.statement.ends_transaction());
        let sent: Vec<Id> = undone.iter().flat_map(|sent| sent.ids.iter().copied()).collect();
        let outcome =
            if is_refused || (explicit && !ends) { WriteOutcome::Refused } else { WriteOutcome::Unknown };
        for id in std::mem::take(&mut self.open) {
            ledger.record_outcome(id, outcome)?;
        }
        // Statements after the end of the transaction may have run on their own.
        for id in sent {
            ledger.record_outcome(id, outcome)?;
        }
        Ok(())
    }
}

impl ServerAnswer {
    /// Formats the answer for the trace.
    pub(super) fn describe(&self) -> String {
        match self {
            ServerAnswer::Completed { sent, tag, rows } => {
                format!("{} -> {tag} ({} rows)", sent.statement, rows.count)
            }
            ServerAnswer::Failed { code, message, failed, .. } => {
                let what = failed.as_ref().map(ToString::to_string).unwrap_or_default();
                format!("{what} -> error {code} {message}")
            }
            other => format!("{other:?}"),
        }
    }
}
