//! Random choice of a client's next statements. A driver could send them in the current state of the session.

use std::collections::VecDeque;

use base::wire::backend::TxStatus;
use base::wire::frontend;

use super::super::features::{Endpoint, Features};
use super::super::rng::Rng;
use super::super::scenario::Scenario;
use super::super::statement::{Id, ROWS, Statement};
use super::super::write_history::{WriteHistory, Writer};
use super::belief::SessionModel;
use super::check::{OutstandingRequest, Sent};

/// COPY data, sent when the server asks for it.
#[derive(Debug, Default)]
pub(super) struct CopyData {
    pub(super) data: Vec<u8>,
    /// End of the batch, also sent if the server has rejected the COPY.
    pub(super) tail: Vec<u8>,
}

/// Messages sent without waiting, and the answers that they require.
#[derive(Debug, Default)]
pub(super) struct Action {
    pub(super) bytes: Vec<u8>,
    pub(super) outstanding: Vec<OutstandingRequest>,
    pub(super) copy: Option<CopyData>,
    /// The client sends Terminate.
    pub(super) terminates: bool,
}

/// Script of a client.
pub(super) struct Script {
    /// Most statements read a row by its number.
    mostly_reads: bool,
    reads_in_transactions: bool,
    /// It spends much of its time in transactions that check their snapshot.
    reads_snapshots: bool,
    features: Features,
    pub(super) writer: Writer,
    pub(super) dice: Rng,
    /// True if it uses objects that pin the session to a server connection.
    pub(super) pins_session: bool,
    named: u64,
    savepoints: u64,
    /// Prepared statements that are known to exist.
    prepared: Vec<(String, Statement)>,
    temp: Option<String>,
    cursor: Option<String>,
    listens: bool,
    lock: bool,
}

const NAMES: [&str; 2] = ["sim.a", "sim.b"];

impl Script {
    pub(super) fn new(client: usize, mut dice: Rng, scenario: &Scenario) -> Script {
        Script {
            mostly_reads: scenario.is_crowd,
            reads_in_transactions: scenario.reads_in_transactions,
            reads_snapshots: dice.chance(20),
            features: scenario.features,
            writer: Writer {
                client,
                session: 0,
                is_read_only: scenario.features.endpoint(client).is_read_only(),
            },
            pins_session: dice.chance(25),
            dice,
            named: 0,
            savepoints: 0,
            prepared: Vec::new(),
            temp: None,
            cursor: None,
            listens: false,
            lock: false,
        }
    }

    /// Starts a new session.
    pub(super) fn reset_session(&mut self) {
        self.writer.session += 1;
        self.prepared.clear();
        (self.temp, self.cursor, self.listens, self.lock) = (None, None, false, false);
    }

    /// Adds a prepared statement.
    pub(super) fn note_prepared(&mut self, name: String, statement: Statement) {
        self.prepared.push((name, statement));
    }

    /// Removes a prepared statement that is gone or may be gone.
    pub(super) fn forget(&mut self, name: &str) {
        self.prepared.retain(|(known, _)| known != name);
    }

    /// Removes all prepared statements.
    pub(super) fn forget_all(&mut self) {
        self.prepared.clear();
    }

    /// Remembers objects created by a statement that has succeeded.
    pub(super) fn note_done(&mut self, statement: &Statement) {
        match statement {
            Statement::CreateTemp(name) => self.temp = Some(name.clone()),
            Statement::Declare(name) => self.cursor = Some(name.clone()),
            Statement::Listen => self.listens = true,
            Statement::Lock(_) => self.lock = true,
            Statement::Unlock(_) => self.lock = false,
            Statement::Prepare { name, inner } => self.note_prepared(name.clone(), (**inner).clone()),
            Statement::Deallocate(name) => self.forget(name),
            Statement::DiscardAll => self.forget_all(),
            _ => {}
        }
    }

    fn name(&mut self, letter: char) -> String {
        self.named += 1;
        // All names have the same length, so that their order in the program's tables is the same in each run.
        format!("{letter}{:02}{:04}", self.writer.client, self.named)
    }

    /// Returns the next step.
    pub(super) fn next(&mut self, model: &SessionModel, ledger: &mut WriteHistory) -> Action {
        match model.status() {
            TxStatus::Idle if self.reads_snapshots && self.dice.chance(50) => {
                self.single_statement(Statement::BeginSnapshot, ledger)
            }
            TxStatus::InTransaction if model.server.keeps_snapshot => {
                let statement =
                    if self.dice.chance(10) { Statement::Commit } else { Statement::CountCommits };
                self.single_statement(statement, ledger)
            }
            TxStatus::Idle if self.reads_in_transactions && self.dice.chance(30) => {
                self.single_statement(Statement::Begin, ledger)
            }
            TxStatus::InTransaction if self.reads_in_transactions && self.dice.chance(75) => {
                self.inside_reading_transaction(ledger)
            }
            TxStatus::Idle => self.outside_transaction(ledger),
            TxStatus::InTransaction => self.inside_transaction(ledger),
            TxStatus::Failed => {
                let statement = match self.dice.below(10) {
                    0 => self.read_rows(ledger),
                    1 => Statement::RollbackTo(self.savepoint()),
                    2 | 3 => Statement::Commit,
                    _ => Statement::Rollback,
                };
                self.single_statement(statement, ledger)
            }
        }
    }

    fn outside_transaction(&mut self, ledger: &mut WriteHistory) -> Action {
        if self.features.has_cache && self.dice.chance(35) {
            return self.single_statement(Statement::SelectById(ledger.popular()), ledger);
        }
        if self.mostly_reads
            && self.dice.chance(90)
            && let Some(id) = ledger.some(&mut self.dice)
        {
            return self.simple_query(&[Statement::SelectById(id)]);
        }
        match self.dice.below(100) {
            0..=29 => {
                let read = self.read(ledger);
                self.single_statement(read, ledger)
            }
            30..=43 => {
                let write = self.write(ledger);
                self.single_statement(write, ledger)
            }
            44..=47 => self.multi_statement_query(ledger),
            48..=59 => {
                let begin = [
                    Statement::Begin,
                    Statement::Begin,
                    Statement::BeginReadOnly,
                    Statement::BeginRepeatable,
                ];
                let begin = self.dice.pick(&begin).clone();
                self.single_statement(begin, ledger)
            }
            60..=65 => {
                let setting = self.setting();
                self.single_statement(setting, ledger)
            }
            66..=74 => self.named_statement_step(ledger),
            75..=79 => self.pipeline(ledger),
            80..=83 => self.copy_in(ledger),
            84 => {
                let seconds = self.dice.between(1, 4);
                self.single_statement(Statement::Sleep(seconds), ledger)
            }
            85..=88 => {
                let wrong =
                    if self.dice.chance(50) { Statement::DivisionByZero } else { Statement::SyntaxError };
                self.single_statement(wrong, ledger)
            }
            89..=96 if self.pins_session => self.pinning_statement(ledger),
            // DISCARD ALL would undo the query at connect.
            97 if !self.pins_session && self.features.endpoint(self.writer.client) != Endpoint::Alias => {
                self.single_statement(Statement::DiscardAll, ledger)
            }
            98 => Action { bytes: b"X\0\0\0\x04".to_vec(), terminates: true, ..Action::default() },
            _ => {
                let read = self.read(ledger);
                self.single_statement(read, ledger)
            }
        }
    }

    /// Returns a step of a transaction that only reads.
    fn inside_reading_transaction(&mut self, ledger: &mut WriteHistory) -> Action {
        let by_id = ledger.some(&mut self.dice).filter(|_| self.mostly_reads).map(Statement::SelectById);
        let read = by_id.unwrap_or_else(|| self.read_to_prepare(ledger));
        let named = self.prepared.iter().find(|(_, inner)| inner.is_read()).cloned();
        match (self.dice.below(12), named) {
            (0 | 1, _) => self.single_statement(Statement::Commit, ledger),
            (2, _) => self.single_statement(Statement::DivisionByZero, ledger),
            (3, _) => self.batches(&[vec![read], vec![Statement::Rows(2)], vec![Statement::Commit]], ledger),
            (4..=7, Some((name, inner))) => self.execute_named(&name, &inner, None),
            _ => self.single_statement(read, ledger),
        }
    }

    fn inside_transaction(&mut self, ledger: &mut WriteHistory) -> Action {
        let statement = match self.dice.below(100) {
            0..=26 => self.read_rows(ledger),
            27..=50 => self.write(ledger),
            51..=55 => {
                self.savepoints += 1;
                Statement::Savepoint(self.savepoint())
            }
            56..=58 => Statement::RollbackTo(self.savepoint()),
            59 => Statement::Release(self.savepoint()),
            60..=63 => self.setting(),
            64..=66 => {
                let (name, value) = self.value();
                Statement::SetLocal { name, value }
            }
            67..=69 => Statement::DivisionByZero,
            70..=72 => return self.copy_in(ledger),
            73..=76 => {
                let write = self.write(ledger);
                return self.batches(&[vec![write, Statement::Commit]], ledger);
            }
            77..=80 => Statement::Rollback,
            _ => Statement::Commit,
        };
        self.single_statement(statement, ledger)
    }

    fn savepoint(&mut self) -> String {
        format!("s{}", self.dice.below(self.savepoints.min(3) + 1))
    }

    fn value(&mut self) -> (String, String) {
        let name = self.dice.pick(&NAMES).to_string();
        (name, format!("v{:06}", self.dice.below(1_000_000)))
    }

    fn setting(&mut self) -> Statement {
        let (name, value) = self.value();
        match self.dice.chance(85) {
            true => Statement::Set { name, value },
            false => Statement::Reset(name),
        }
    }

    fn read(&mut self, ledger: &WriteHistory) -> Statement {
        match self.dice.below(40) {
            38.. => Statement::Huge(self.dice.between(1, 40)),
            0..=13 => match ledger.some(&mut self.dice) {
                Some(id) => Statement::SelectById(id),
                None => Statement::Rows(1),
            },
            14..=25 => Statement::Rows(self.dice.between(0, 9)),
            26..=29 => Statement::Wide(self.dice.between(1, ROWS)),
            30..=35 => Statement::Show(self.dice.pick(&NAMES).to_string()),
            36 => Statement::CopyOut,
            _ => Statement::Empty,
        }
    }

    /// Returns a read that fails in an aborted transaction.
    fn read_rows(&mut self, ledger: &WriteHistory) -> Statement {
        match self.read(ledger) {
            Statement::Empty => Statement::Rows(2),
            read => read,
        }
    }

    fn ids(&mut self, count: u64, ledger: &mut WriteHistory) -> Vec<Id> {
        (0..count).map(|_| ledger.add_row(self.writer)).collect()
    }

    fn write(&mut self, ledger: &mut WriteHistory) -> Statement {
        if self.dice.chance(20) {
            return Statement::WritingFunction(ledger.add_row(self.writer));
        }
        let count = self.dice.between(1, 2);
        Statement::Insert(self.ids(count, ledger))
    }

    /// Sends one statement, by the simple or the extended protocol.
    pub(super) fn single_statement(&mut self, statement: Statement, ledger: &mut WriteHistory) -> Action {
        if self.dice.chance(35) {
            return self.batches(&[vec![statement]], ledger);
        }
        self.simple_query(&[statement])
    }

    /// Sends these statements as one simple query.
    fn simple_query(&mut self, statements: &[Statement]) -> Action {
        let text: Vec<String> = statements.iter().map(ToString::to_string).collect();
        let mut bytes = Vec::new();
        frontend::put_query(&mut bytes, text.join("; ").as_bytes());
        let sent: VecDeque<Sent> = statements.iter().map(|statement| self.sent(statement)).collect();
        Action { bytes, outstanding: vec![OutstandingRequest::Query(sent)], ..Action::default() }
    }

    fn sent(&self, statement: &Statement) -> Sent {
        let ids = statement.ids().to_vec();
        let known =
            |name: &str| self.prepared.iter().find(|(known, _)| known == name).map(|(_, inner)| inner);
        let effective_statement = match statement {
            Statement::Execute { name, .. } => match known(name) {
                Some(Statement::InsertParameter) | None => Statement::Insert(ids.clone()),
                Some(inner) => inner.clone(),
            },
            other => other.clone(),
        };
        Sent { statement: statement.clone(), effective_statement, ids }
    }

    /// Sends several statements in one simple query.
    fn multi_statement_query(&mut self, ledger: &mut WriteHistory) -> Action {
        let mut insert = |script: &mut Script| Statement::Insert(script.ids(1, ledger));
        let (first, second) = (insert(self), insert(self));
        let strings = [
            vec![first.clone(), second.clone()],
            vec![Statement::Rows(3), Statement::Rows(2)],
            vec![Statement::Begin, first.clone(), Statement::Commit],
            vec![first.clone(), Statement::DivisionByZero],
            vec![first.clone(), Statement::Rows(1)],
            vec![Statement::Begin, Statement::Rows(1)],
        ];
        let chosen = self.dice.pick(&strings).clone();
        self.simple_query(&chosen)
    }

    /// Sends batches of the extended protocol without waiting for the answers.
    fn batches(&mut self, batches: &[Vec<Statement>], ledger: &mut WriteHistory) -> Action {
        let mut action = Action::default();
        for batch in batches {
            for statement in batch {
                self.put_statement(&mut action, statement, ledger);
            }
            frontend::put_sync(&mut action.bytes);
            action.outstanding.push(OutstandingRequest::Sync);
        }
        action
    }

    fn put_statement(&mut self, action: &mut Action, statement: &Statement, ledger: &mut WriteHistory) {
        let parameter = match statement {
            Statement::InsertParameter => Some(ledger.add_row(self.writer)),
            _ => None,
        };
        frontend::put_parse(&mut action.bytes, b"", statement.to_string().as_bytes(), &[]);
        action
            .outstanding
            .push(OutstandingRequest::Parse { name: String::new(), statement: statement.clone() });
        self.put_execution(action, "", statement, parameter);
    }

    fn put_execution(
        &mut self,
        action: &mut Action,
        name: &str,
        statement: &Statement,
        parameter: Option<Id>,
    ) {
        let plain = !matches!(statement, Statement::Execute { .. } | Statement::CopyOut | Statement::CopyIn);
        let mut sent = self.sent(statement);
        if let Some(id) = parameter {
            sent.ids.push(id);
        }
        if plain && !name.is_empty() && self.dice.chance(20) {
            frontend::put_describe(&mut action.bytes, b'S', name.as_bytes());
            action.outstanding.push(OutstandingRequest::DescribeStatement { rows: statement.has_rows() });
        }
        put_bind(&mut action.bytes, name, parameter);
        action.outstanding.push(OutstandingRequest::Bind);
        if plain && self.dice.chance(50) {
            frontend::put_describe(&mut action.bytes, b'P', b"");
            action.outstanding.push(OutstandingRequest::DescribePortal { rows: statement.has_rows() });
        }
        frontend::put_execute(&mut action.bytes, b"");
        action.outstanding.push(OutstandingRequest::Execute(sent));
    }

    /// Sends two to four batches without waiting for the answers.
    fn pipeline(&mut self, ledger: &mut WriteHistory) -> Action {
        let count = self.dice.between(2, 4);
        let mut batches = Vec::new();
        for _ in 0..count {
            let length = self.dice.between(1, 2);
            let mut batch = Vec::new();
            for _ in 0..length {
                batch.push(match self.dice.below(10) {
                    0..=3 => self.read(ledger),
                    4..=7 => self.write(ledger),
                    8 => Statement::InsertParameter,
                    _ => Statement::DivisionByZero,
                });
            }
            batches.push(batch);
        }
        self.batches(&batches, ledger)
    }

    /// Creates, executes or closes a named prepared statement.
    fn named_statement_step(&mut self, ledger: &mut WriteHistory) -> Action {
        let known = !self.prepared.is_empty() && self.dice.chance(75);
        if !known {
            let name = self.name('p');
            let inner = match self.dice.below(3) {
                0 => Statement::InsertParameter,
                _ => self.read_to_prepare(ledger),
            };

            if self.dice.chance(40) {
                return self.single_statement(Statement::Prepare { name, inner: Box::new(inner) }, ledger);
            }
            let mut action = Action::default();
            frontend::put_parse(&mut action.bytes, name.as_bytes(), inner.to_string().as_bytes(), &[]);
            action.outstanding.push(OutstandingRequest::Parse { name, statement: inner });
            frontend::put_sync(&mut action.bytes);
            action.outstanding.push(OutstandingRequest::Sync);
            return action;
        }
        let (name, inner) = self.dice.pick(&self.prepared).clone();
        let id = (inner == Statement::InsertParameter).then(|| ledger.add_row(self.writer));
        match self.dice.below(10) {
            0..=3 => self.single_statement(Statement::Execute { name, id }, ledger),
            4 => self.single_statement(Statement::Deallocate(name), ledger),
            5 => {
                let mut action = Action::default();
                frontend::put_close(&mut action.bytes, b'S', name.as_bytes());
                action.outstanding.push(OutstandingRequest::Close { name });
                frontend::put_sync(&mut action.bytes);
                action.outstanding.push(OutstandingRequest::Sync);
                action
            }
            _ => self.execute_named(&name, &inner, id),
        }
    }

    fn execute_named(&mut self, name: &str, statement: &Statement, parameter: Option<Id>) -> Action {
        let mut action = Action::default();
        self.put_execution(&mut action, name, statement, parameter);
        frontend::put_sync(&mut action.bytes);
        action.outstanding.push(OutstandingRequest::Sync);
        action
    }

    fn read_to_prepare(&mut self, ledger: &WriteHistory) -> Statement {
        match self.read(ledger) {
            Statement::CopyOut | Statement::Empty | Statement::Show(_) => Statement::Rows(4),
            read => read,
        }
    }

    /// Runs COPY FROM STDIN; the data is sent when the server asks for it.
    fn copy_in(&mut self, ledger: &mut WriteHistory) -> Action {
        let count = self.dice.between(1, 3);
        let ids = self.ids(count, ledger);
        let mut copy = CopyData::default();
        for id in &ids {
            let line = format!("{id}\n");
            let (left, right) = line.split_at(self.dice.below(line.len() as u64 + 1) as usize);
            for part in [left, right] {
                copy.data.push(b'd');
                copy.data.extend_from_slice(&(part.len() as u32 + 4).to_be_bytes());
                copy.data.extend_from_slice(part.as_bytes());
            }
        }
        match self.dice.chance(85) {
            true => copy.data.extend_from_slice(b"c\0\0\0\x04"),
            false => frontend::put_copy_fail(&mut copy.data, "no"),
        }
        let sent = Sent { statement: Statement::CopyIn, effective_statement: Statement::CopyIn, ids };
        let mut action = Action::default();
        if self.dice.chance(50) {
            frontend::put_query(&mut action.bytes, Statement::CopyIn.to_string().as_bytes());
            action.outstanding.push(OutstandingRequest::Query([sent].into()));
        } else {
            frontend::put_parse(&mut action.bytes, b"", Statement::CopyIn.to_string().as_bytes(), &[]);
            put_bind(&mut action.bytes, "", None);
            frontend::put_execute(&mut action.bytes, b"");
            // Without Sync or Flush, the server would not send an error.
            frontend::put_flush(&mut action.bytes);
            frontend::put_sync(&mut copy.tail);
            action.outstanding = vec![
                OutstandingRequest::Parse { name: String::new(), statement: Statement::CopyIn },
                OutstandingRequest::Bind,
                OutstandingRequest::Execute(sent),
                OutstandingRequest::Sync,
            ];
        }
        action.copy = Some(copy);
        action
    }

    /// Creates or uses an object that pins the session to its server connection.
    fn pinning_statement(&mut self, ledger: &mut WriteHistory) -> Action {
        let statement = match self.dice.below(4) {
            0 => match self.temp.clone() {
                Some(name) if self.dice.chance(50) => Statement::InsertTemp(name),
                Some(name) => Statement::ReadTemp(name),
                None => Statement::CreateTemp(self.name('t')),
            },
            1 if self.listens => Statement::ListeningChannels,
            1 => Statement::Listen,
            2 if self.lock => Statement::Unlock(self.writer.client as u64),
            2 => Statement::Lock(self.writer.client as u64),
            _ => match self.cursor.clone() {
                Some(name) => Statement::Fetch(name),
                None => Statement::Declare(self.name('c')),
            },
        };
        self.single_statement(statement, ledger)
    }
}

fn put_bind(out: &mut Vec<u8>, statement: &str, parameter: Option<Id>) {
    let Some(id) = parameter else { return frontend::put_bind(out, b"", statement.as_bytes()) };
    let value = id.to_string();
    let mut body = b"\0".to_vec();
    body.extend_from_slice(statement.as_bytes());
    body.extend_from_slice(b"\0\0\0\0\x01");
    body.extend_from_slice(&(value.len() as u32).to_be_bytes());
    body.extend_from_slice(value.as_bytes());
    body.extend_from_slice(b"\0\0");
    out.push(b'B');
    out.extend_from_slice(&(body.len() as u32 + 4).to_be_bytes());
    out.extend_from_slice(&body);
}
