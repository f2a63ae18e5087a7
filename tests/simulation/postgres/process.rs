//! Server process of the simulated PostgreSQL: the server's side of the protocol.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::wire::backend::{self, Column, Notice, TxStatus};
use base::wire::{frame, frontend, write};

use super::super::features::DATABASE;
use super::super::rng::Rng;
use super::super::schedule::Micros;
use super::super::statement::{Id, Statement};
use super::storage::Storage;
use super::transaction::{Reply, ServerSession, SqlError};

/// Size of the output buffer: a fuller one is sent without waiting for ReadyForQuery.
const BUFFER: usize = 8192;
/// Stands for the last statement in the query of a login.
const START_TIME: &str = "SELECT pg_postmaster_start_time()";

/// State shared by all server processes.
pub(in crate::simulation) struct SharedState<'a> {
    pub(in crate::simulation) dice: &'a mut Rng,
    /// Last number given to an execution or a commit.
    pub(in crate::simulation) last_number: &'a mut u64,
    /// How often each row was written, on all nodes.
    pub(in crate::simulation) executed: &'a mut BTreeMap<Id, u32>,
    /// Number of all writes.
    pub(in crate::simulation) writes: &'a mut u64,
}

impl SharedState<'_> {
    pub(super) fn number(&mut self) -> u64 {
        *self.last_number += 1;
        *self.last_number
    }

    pub(super) fn executed(&mut self, id: Id) {
        *self.executed.entry(id).or_default() += 1;
        *self.writes += 1;
    }
}

/// A COPY FROM STDIN that waits for data.
struct Copy {
    extended: bool,
    data: Vec<u8>,
    /// Following statements of the same simple query.
    rest: VecDeque<String>,
}

struct Portal {
    statement: Statement,
    parameter: Option<Id>,
    /// Remaining rows of a suspended portal.
    left: Option<Reply>,
}

/// A server process.
pub(in crate::simulation) struct Process {
    pub(in crate::simulation) pid: i32,
    pub(in crate::simulation) started_at: Micros,
    has_begun: bool,
    backend: ServerSession,
    portals: BTreeMap<String, Portal>,
    copy: Option<Copy>,
    /// After an error in the extended protocol, messages are skipped until Sync.
    skips_until_sync: bool,
    input: Vec<u8>,
    output: Vec<u8>,
    /// Output that was flushed, ready to be transmitted.
    pub(in crate::simulation) sent: Vec<u8>,
    /// The process has exited.
    pub(in crate::simulation) has_ended: bool,
    /// It was started for a cancel request for the process with this ID.
    pub(in crate::simulation) cancelled_pid: Option<i32>,
    /// A cancel request has arrived while it had work.
    is_interrupted: bool,
    /// An `Event::Work` is planned.
    pub(in crate::simulation) is_planned: bool,
    /// Statements run since the last check, each with its `effective_statement`.
    pub(in crate::simulation) executions: Vec<(Statement, Statement)>,
}

impl Process {
    pub(super) fn new(pid: i32, started_at: Micros) -> Process {
        Process {
            pid,
            started_at,
            has_begun: false,
            backend: ServerSession::new(),
            portals: BTreeMap::new(),
            copy: None,
            skips_until_sync: false,
            input: Vec::new(),
            output: Vec::new(),
            sent: Vec::new(),
            has_ended: false,
            cancelled_pid: None,
            is_interrupted: false,
            is_planned: false,
            executions: Vec::new(),
        }
    }

    /// Receives bytes.
    pub(in crate::simulation) fn take(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Lets its next read or insert fail, if it has this ID and is not waiting for a message.
    pub(in crate::simulation) fn interrupt(&mut self, pid: i32) {
        self.is_interrupted |= self.pid == pid && !self.input.is_empty();
    }

    /// True if it waits for the standbys to confirm its commit.
    pub(in crate::simulation) fn is_blocked(&self, storage: &Storage) -> bool {
        self.backend.unconfirmed_commit.is_some_and(|end| !storage.is_confirmed(end))
    }

    /// True if it serves a read-only endpoint.
    pub(in crate::simulation) fn is_read_only(&self) -> bool {
        self.backend.is_read_only_by_default
    }

    /// Returns the custom settings that exist in it.
    pub(in crate::simulation) fn custom_names(&self) -> &BTreeSet<String> {
        &self.backend.custom_names
    }

    /// Ends the process with a FATAL error.
    pub(in crate::simulation) fn terminate(&mut self, code: &str, message: &str) {
        if self.backend.unconfirmed_commit.is_some() {
            // A commit that the standbys lack is not acknowledged.
            self.output.clear();
        }
        let notice = Notice { severity: "FATAL", code, message, detail: None, hint: None };
        backend::put_error(&mut self.output, &notice);
        self.sent.append(&mut self.output);
        self.has_ended = true;
    }

    /// Handles the next message; returns the time that it takes, or `None` if the process must wait.
    pub(in crate::simulation) fn work(
        &mut self,
        storage: &mut Storage,
        shared: &mut SharedState<'_>,
    ) -> Option<Micros> {
        if self.is_blocked(storage) || self.has_ended {
            return None;
        }
        if self.backend.unconfirmed_commit.take().is_some() {
            self.sent.append(&mut self.output);
        }
        let frame = self.next_frame()?;
        if !self.has_begun {
            self.begin(&frame);
            return Some(shared.dice.between(100, 2000));
        }
        self.message(frame[0], &frame[5..], storage, shared);
        self.is_interrupted &= !self.input.is_empty() && !matches!(frame[0], b'Q' | b'S');
        if self.output.len() > BUFFER {
            self.flush();
        }
        Some(shared.dice.between(10, 800) + std::mem::take(&mut self.backend.run_time))
    }

    fn next_frame(&mut self) -> Option<Vec<u8>> {
        let length = match self.has_begun {
            true => frame::header(&self.input).expect("the program sends frames")?.length,
            false => frame::startup_length(&self.input).expect("the program sends a start-up packet")?,
        };
        (self.input.len() >= length).then(|| self.input.drain(..length).collect())
    }

    fn begin(&mut self, packet: &[u8]) {
        if packet[4..8] == 80_877_102_u32.to_be_bytes() {
            // A cancel request: the server closes the connection without an answer.
            self.cancelled_pid = packet[8..12].try_into().ok().map(i32::from_be_bytes);
            self.has_ended = true;
            return;
        }
        self.has_begun = true;
        let has = |name: &str, value: &str| text(packet).contains(&format!("\0{name}\0{value}\0"));
        assert!(has("database", DATABASE), "the program asked for an unknown database");
        self.backend.is_read_only_by_default = has("default_transaction_read_only", "on");
        let out = &mut self.output;
        backend::put_auth_ok(out);
        backend::put_parameter_status(out, b"server_version", b"15.0");
        backend::put_key_data(out, self.pid, b"key!");
        self.ready();
    }

    fn flush(&mut self) {
        if self.backend.unconfirmed_commit.is_none() {
            self.sent.append(&mut self.output);
        }
    }

    fn ready(&mut self) {
        if self.backend.status == TxStatus::Idle {
            self.portals.clear();
        }
        backend::put_ready(&mut self.output, self.backend.status);
        self.flush();
    }

    fn message(&mut self, kind: u8, body: &[u8], storage: &mut Storage, shared: &mut SharedState<'_>) {
        if self.copy.is_some() {
            return self.copy_message(kind, body, storage, shared);
        }
        match kind {
            b'X' => self.has_ended = true,
            b'S' => {
                self.skips_until_sync = false;
                self.backend.end_implicit(storage, shared);
                self.ready();
            }
            _ if self.skips_until_sync => {}
            b'H' => self.flush(),
            b'd' | b'c' | b'f' => {}
            // Only the refresh of WAL positions calls functions in this way.
            b'F' => {
                let position =
                    self.backend.answer_internal_query("pg_last_wal_replay_lsn()", storage).unwrap();
                write::frame(&mut self.output, backend::FUNCTION_CALL_RESPONSE, |out| {
                    write::i32(out, position.len() as i32);
                    out.extend_from_slice(position.as_bytes());
                });
                self.ready();
            }
            b'Q' => {
                self.backend.prepared.remove("");
                self.portals.remove("");
                let text = text(frontend::query(body).expect("Query")).replace("SET LOCAL jit = off; ", "");
                // Roles have no defaults here, so the rest of the query of a login has one row.
                let text =
                    match text.split_once("; SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL") {
                        Some((shown, _)) => format!("{shown}; {START_TIME}"),
                        None => text,
                    };
                // Quoted semicolons have no space behind them.
                let statements = text.split("; ").map(|one| one.trim_end_matches([';', '\n']).to_owned());
                self.run_all(statements.collect(), storage, shared);
            }
            _ => {
                if let Err(refusal) = self.extended(kind, body, storage, shared) {
                    self.send_error(&refusal);
                    self.skips_until_sync = true;
                }
            }
        }
    }

    fn send_error(&mut self, SqlError(code, message): &SqlError) {
        let notice = Notice { severity: "ERROR", code, message, detail: None, hint: None };
        backend::put_error(&mut self.output, &notice);
        self.backend.fail();
        if self.backend.status == TxStatus::Idle {
            self.portals.clear();
        }
        // PostgreSQL flushes after an error.
        self.flush();
    }

    /// Runs the statements of a simple query and sends ReadyForQuery.
    fn run_all(&mut self, mut rest: VecDeque<String>, storage: &mut Storage, shared: &mut SharedState<'_>) {
        while let Some(sql) = rest.pop_front() {
            let row = match sql.as_str() {
                START_TIME => Some(["start", &storage.start_time.to_string()].map(str::to_owned).into()),
                sql => self.backend.answer_internal_query(sql, storage).map(|value| vec![value]),
            };
            if let Some(row) = row {
                put_rows(&mut self.output, &Reply { rows: vec![row], tag: "SELECT 1".into() }, true);
                continue;
            }
            let statement = parse_statement(&sql);
            if statement == Statement::CopyIn
                && !storage.is_standby
                && self.backend.may_run(&statement).is_ok()
            {
                return self.begin_copy(false, rest);
            }
            if statement == Statement::CopyIn && storage.is_standby {
                self.send_error(&SqlError(
                    "25006",
                    "cannot execute COPY FROM in a read-only transaction".into(),
                ));
                break;
            }
            match self.run(&statement, None, storage, shared) {
                Ok(reply) => {
                    let effective_statement = self.effective_statement(&statement);
                    if rest.is_empty() {
                        self.backend.end_implicit(storage, shared);
                    }
                    put_reply(&mut self.output, &effective_statement, &reply, true);
                }
                Err(refusal) => {
                    self.send_error(&refusal);
                    break;
                }
            }
        }
        self.backend.end_implicit(storage, shared);
        self.ready();
    }

    /// Runs a statement, and records it in `executions`.
    fn run(
        &mut self,
        statement: &Statement,
        parameter: Option<Id>,
        storage: &mut Storage,
        shared: &mut SharedState<'_>,
    ) -> Result<Reply, SqlError> {
        let is_long =
            statement.is_read() || matches!(statement, Statement::Insert(_) | Statement::InsertParameter);
        if is_long && *statement != Statement::Empty && std::mem::take(&mut self.is_interrupted) {
            return Err(SqlError("57014", "canceling statement due to user request".into()));
        }
        self.executions.push((statement.clone(), self.effective_statement(statement)));
        self.backend.run(statement, parameter, storage, shared)
    }

    /// Returns the statement that determines the form of the answer: for EXECUTE, the prepared one.
    fn effective_statement(&self, statement: &Statement) -> Statement {
        match statement {
            Statement::Execute { name, .. } => {
                self.backend.prepared.get(name).cloned().unwrap_or(Statement::Empty)
            }
            other => other.clone(),
        }
    }

    fn begin_copy(&mut self, extended: bool, rest: VecDeque<String>) {
        self.output.extend_from_slice(b"G\0\0\0\x07\0\0\0");
        self.copy = Some(Copy { extended, data: Vec::new(), rest });
        self.flush();
    }

    fn copy_message(&mut self, kind: u8, body: &[u8], storage: &mut Storage, shared: &mut SharedState<'_>) {
        match kind {
            b'd' => {
                let copy = self.copy.as_mut();
                copy.into_iter().for_each(|copy| copy.data.extend_from_slice(body));
                return;
            }
            b'H' | b'S' => return,
            b'X' => {
                self.has_ended = true;
                return;
            }
            _ => {}
        }
        let Some(copy) = self.copy.take() else { return };
        let ids: Vec<Id> =
            String::from_utf8_lossy(&copy.data).lines().filter_map(|line| line.parse().ok()).collect();
        let result = match kind {
            b'c' => self.backend.write(&ids, storage, shared),
            _ => Err(SqlError("57014", "COPY from stdin failed".into())),
        };
        match (&result, copy.extended) {
            (Ok(()), true) => backend::put_command_complete(&mut self.output, &format!("COPY {}", ids.len())),
            (Ok(()), false) => {
                if copy.rest.is_empty() {
                    self.backend.end_implicit(storage, shared);
                }
                backend::put_command_complete(&mut self.output, &format!("COPY {}", ids.len()));
                self.run_all(copy.rest, storage, shared);
            }
            (Err(refusal), extended) => {
                self.send_error(refusal);
                self.skips_until_sync = extended;
                if !extended {
                    self.ready();
                }
            }
        }
    }

    fn extended(
        &mut self,
        kind: u8,
        body: &[u8],
        storage: &mut Storage,
        shared: &mut SharedState<'_>,
    ) -> Result<(), SqlError> {
        match kind {
            b'P' => {
                let parse = frontend::parse(body).expect("Parse");
                let (name, statement) = (text(parse.name), parse_statement(&text(parse.text)));
                if name.is_empty() {
                    self.backend.prepared.remove("");
                }
                self.backend.may_run(&statement)?;
                if self.backend.prepared.contains_key(&name) {
                    return Err(SqlError("42P05", format!("prepared statement {name} already exists")));
                }
                self.backend.prepared.insert(name, statement);
                backend::put_parse_complete(&mut self.output);
            }
            b'B' => {
                let head = frontend::bind_head(body).expect("Bind").expect("Bind");
                let (portal, name) = (text(head.portal), text(head.statement));
                let statement = self.prepared(&name)?;
                self.backend.may_run(&statement)?;
                let parameter = parameter(&body[portal.len() + name.len() + 2..]);
                self.portals.insert(portal, Portal { statement, parameter, left: None });
                backend::put_bind_complete(&mut self.output);
            }
            b'D' => self.describe(body)?,
            b'E' => {
                let execute = frontend::execute(body).expect("Execute");
                self.execute(&text(execute.portal), execute.max_rows, storage, shared)?;
            }
            b'C' => {
                let target = frontend::close(body).expect("Close");
                match target.kind {
                    b'S' => drop(self.backend.prepared.remove(&text(target.name))),
                    _ => drop(self.portals.remove(&text(target.name))),
                }
                backend::put_close_complete(&mut self.output);
            }
            other => panic!("the program sent a message of type {:?}", other as char),
        }
        Ok(())
    }

    fn prepared(&self, name: &str) -> Result<Statement, SqlError> {
        let missing = || SqlError("26000", format!("prepared statement \"{name}\" does not exist"));
        self.backend.prepared.get(name).cloned().ok_or_else(missing)
    }

    fn describe(&mut self, body: &[u8]) -> Result<(), SqlError> {
        let target = frontend::describe(body).expect("Describe");
        let name = text(target.name);
        let statement = match target.kind {
            b'S' => self.prepared(&name)?,
            _ => match self.portals.get(&name) {
                Some(portal) => portal.statement.clone(),
                None => return Err(SqlError("34000", format!("portal \"{name}\" does not exist"))),
            },
        };
        if target.kind == b'S' {
            self.backend.may_run(&statement)?;
            backend::put_parameter_description(&mut self.output, backend::NO_PARAMETERS);
        }
        let rows = match &statement {
            Statement::Execute { name, .. } => self.prepared(name).is_ok_and(|inner| inner.has_rows()),
            other => other.has_rows(),
        };
        match rows {
            true => put_description(&mut self.output, 3),
            false => backend::put_no_data(&mut self.output),
        }
        Ok(())
    }

    fn execute(
        &mut self,
        name: &str,
        max_rows: i32,
        storage: &mut Storage,
        shared: &mut SharedState<'_>,
    ) -> Result<(), SqlError> {
        let Some(mut portal) = self.portals.remove(name) else {
            return Err(SqlError("34000", format!("portal \"{name}\" does not exist")));
        };
        if portal.statement == Statement::CopyIn {
            self.backend.may_run(&portal.statement)?;
            if storage.is_standby {
                return Err(SqlError("25006", "cannot execute COPY FROM in a read-only transaction".into()));
            }
            self.begin_copy(true, VecDeque::new());
            return Ok(());
        }
        let mut reply = match portal.left.take() {
            Some(left) => left,
            None => self.run(&portal.statement, portal.parameter, storage, shared)?,
        };
        let effective_statement = self.effective_statement(&portal.statement);
        let room = usize::try_from(max_rows).unwrap_or_default();
        if room > 0 && reply.rows.len() > room {
            let rest = reply.rows.split_off(room);
            for row in &reply.rows {
                put_row(&mut self.output, row);
            }
            backend::put_portal_suspended(&mut self.output);
            let tag = format!("SELECT {}", rest.len());
            portal.left = Some(Reply { rows: rest, tag });
        } else {
            put_reply(&mut self.output, &effective_statement, &reply, false);
        }
        self.portals.insert(name.to_owned(), portal);
        Ok(())
    }
}

/// Parses a statement. The program sends none that the model does not know.
fn parse_statement(sql: &str) -> Statement {
    Statement::parse(sql).unwrap_or_else(|| panic!("the program sent {sql:?}"))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Value of the only parameter of a Bind message; `rest` begins after the two names.
fn parameter(rest: &[u8]) -> Option<Id> {
    let formats = usize::from(u16::from_be_bytes(rest.get(..2)?.try_into().ok()?));
    let value = rest.get(2 + 2 * formats + 2 + 4..)?;
    let end = value.iter().position(|byte| !byte.is_ascii_digit())?;
    std::str::from_utf8(&value[..end]).ok()?.parse().ok()
}

fn put_reply(out: &mut Vec<u8>, statement: &Statement, reply: &Reply, describes: bool) {
    if *statement == Statement::Empty {
        return backend::put_empty_query(out);
    }
    if *statement == Statement::CopyOut {
        out.extend_from_slice(b"H\0\0\0\x07\0\0\0");
        for row in &reply.rows {
            let line = row.join("\t") + "\n";
            out.push(b'd');
            out.extend_from_slice(&(line.len() as u32 + 4).to_be_bytes());
            out.extend_from_slice(line.as_bytes());
        }
        out.extend_from_slice(b"c\0\0\0\x04");
        return backend::put_command_complete(out, &reply.tag);
    }
    if statement.has_rows() {
        return put_rows(out, reply, describes);
    }
    backend::put_command_complete(out, &reply.tag);
}

fn put_rows(out: &mut Vec<u8>, reply: &Reply, describes: bool) {
    if describes {
        put_description(out, reply.rows.first().map_or(3, Vec::len));
    }
    for row in &reply.rows {
        put_row(out, row);
    }
    backend::put_command_complete(out, &reply.tag);
}

fn put_row(out: &mut Vec<u8>, row: &[String]) {
    let values: Vec<Option<&[u8]>> = row.iter().map(|value| Some(value.as_bytes())).collect();
    backend::put_data_row(out, &values);
}

fn put_description(out: &mut Vec<u8>, columns: usize) {
    let column = Column { name: "n", type_oid: 25, type_len: -1, format: 0 };
    backend::put_row_description(out, &vec![column; columns]);
}
