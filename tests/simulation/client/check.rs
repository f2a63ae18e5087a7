//! Strict client side of the protocol: rejects every message that PostgreSQL could not send at this point.

use std::collections::VecDeque;

use base::wire::backend::{self, TxStatus};
use base::wire::frame;

use super::super::statement::{Id, Statement};

/// Longest message that the program forwards only when it is complete.
const MAX_BUFFERED: usize = 16 * 1024;

/// A statement that was sent.
#[derive(Clone, Debug)]
pub(in crate::simulation) struct Sent {
    pub(in crate::simulation) statement: Statement,
    /// The statement that determines the form of the answer: for EXECUTE, the prepared one.
    pub(in crate::simulation) effective_statement: Statement,
    /// Rows of table `ledger` that it writes.
    pub(in crate::simulation) ids: Vec<Id>,
}

/// A sent message that has not been answered yet.
#[derive(Clone, Debug)]
pub(in crate::simulation) enum OutstandingRequest {
    Query(VecDeque<Sent>),
    Parse { name: String, statement: Statement },
    Bind,
    DescribeStatement { rows: bool },
    DescribePortal { rows: bool },
    Execute(Sent),
    Close { name: String },
    Sync,
}

impl OutstandingRequest {
    /// Returns the statements that it runs.
    pub(super) fn sent(&self) -> Vec<&Sent> {
        match self {
            OutstandingRequest::Query(statements) => statements.iter().collect(),
            OutstandingRequest::Execute(sent) => vec![sent],
            _ => Vec::new(),
        }
    }
}

/// A complete answer of the server.
#[derive(Clone, Debug)]
pub(in crate::simulation) enum ServerAnswer {
    /// The login has succeeded.
    LoggedIn,
    Parsed {
        name: String,
        statement: Statement,
    },
    Closed {
        name: String,
    },
    Completed {
        sent: Sent,
        tag: String,
        rows: Rows,
    },
    /// `undone` has the skipped statements up to the next ReadyForQuery, beginning with the one that failed.
    Failed {
        code: String,
        message: String,
        is_fatal: bool,
        failed: Option<Statement>,
        undone: Vec<Sent>,
        got: PartialAnswer,
    },
    /// The server waits for COPY data.
    CopyIn,
    Ready(TxStatus),
}

/// Parts of an answer that had arrived before an error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::simulation) struct PartialAnswer {
    /// Statements completed since the last ReadyForQuery, and rows of the one that failed.
    pub(in crate::simulation) done: usize,
    pub(in crate::simulation) rows: u64,
    /// CopyOutResponse has arrived. Unlike a RowDescription, it counts as a part of the result.
    is_in_copy_out: bool,
}

/// Rows of an answer.
#[derive(Clone, Debug, Default)]
pub(in crate::simulation) struct Rows {
    pub(in crate::simulation) count: u64,
    /// Last column of the first row.
    pub(in crate::simulation) value: Option<String>,
    /// Number and settings of the execution, which must be the same in all rows.
    pub(super) execution: Option<String>,
}

/// Position within the answer to a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Start,
    Rows,
    CopyOut,
    CopyOutDone,
    CopyIn,
}

/// State of the message stream.
pub(in crate::simulation) struct Checker {
    buffer: Vec<u8>,
    is_logged_in: bool,
    authenticated: bool,
    pub(in crate::simulation) outstanding: VecDeque<OutstandingRequest>,
    phase: Phase,
    rows: Rows,
    done: usize,
    /// After an error, only ReadyForQuery may follow.
    failed: bool,
    is_over: bool,
}

impl Checker {
    pub(super) fn new() -> Checker {
        Checker {
            buffer: Vec::new(),
            is_logged_in: false,
            authenticated: false,
            outstanding: VecDeque::new(),
            phase: Phase::Start,
            rows: Rows::default(),
            done: 0,
            failed: false,
            is_over: false,
        }
    }

    /// True if an incomplete message was received that is too long for the program to buffer.
    pub(super) fn is_mid_long_message(&self) -> bool {
        matches!(frame::header(&self.buffer), Ok(Some(header)) if header.length > MAX_BUFFERED)
    }

    /// True if the received part of such a message contains foreign bytes. Only rows of `huge` are that long.
    pub(super) fn has_foreign_bytes(&self) -> bool {
        self.is_mid_long_message() && !is_of_one_row(&self.buffer)
    }

    /// Handles received bytes. Returns an error if PostgreSQL would not have sent them.
    pub(super) fn receive(&mut self, bytes: &[u8]) -> Result<Vec<ServerAnswer>, String> {
        self.buffer.extend_from_slice(bytes);
        let mut answers = Vec::new();
        loop {
            let header = match frame::header(&self.buffer) {
                Ok(Some(header)) if self.buffer.len() >= header.length => header,
                Ok(_) => return Ok(answers),
                Err(e) => return Err(format!("invalid message: {e}")),
            };
            let frame: Vec<u8> = self.buffer.drain(..header.length).collect();
            if self.is_over {
                return Err(format!("{:?} after a FATAL error", header.kind as char));
            }
            let found = self.message(header.kind, &frame[5..]);
            let found = found.map_err(|text| format!("{text}: message {:?}", header.kind as char))?;
            answers.extend(found);
        }
    }

    fn message(&mut self, kind: u8, body: &[u8]) -> Result<Option<ServerAnswer>, String> {
        match kind {
            b'N' | b'A' => return Ok(None),
            b'S' => return backend::parameter_status(body).map(|_| None).map_err(|e| e.to_string()),
            b'E' => return self.error(body),
            _ => {}
        }
        if !self.is_logged_in {
            return self.welcome(kind, body);
        }
        if kind == b'Z' {
            return self.ready(body);
        }
        if self.failed {
            return Err("a message between an error and ReadyForQuery".into());
        }
        let found = match self.outstanding.front_mut() {
            None => return Err("no request is outstanding".into()),
            Some(OutstandingRequest::Parse { .. }) if kind == b'1' => {
                let Some(OutstandingRequest::Parse { name, statement }) = self.outstanding.pop_front() else {
                    return Ok(None);
                };
                Some(ServerAnswer::Parsed { name, statement })
            }
            Some(OutstandingRequest::Bind) if kind == b'2' => {
                self.outstanding.pop_front();
                None
            }
            Some(OutstandingRequest::Close { .. }) if kind == b'3' => {
                let Some(OutstandingRequest::Close { name }) = self.outstanding.pop_front() else {
                    return Ok(None);
                };
                Some(ServerAnswer::Closed { name })
            }
            Some(OutstandingRequest::DescribeStatement { rows }) if kind == b't' => {
                let rows = *rows;
                self.outstanding[0] = OutstandingRequest::DescribePortal { rows };
                None
            }
            Some(OutstandingRequest::DescribePortal { rows }) if kind == if *rows { b'T' } else { b'n' } => {
                self.outstanding.pop_front();
                None
            }
            Some(OutstandingRequest::Execute(sent)) => {
                let effective_statement = sent.effective_statement.clone();
                if self.phase == Phase::Start && effective_statement.has_rows() {
                    self.phase = Phase::Rows;
                }
                return self.answer(kind, body, &effective_statement);
            }
            Some(OutstandingRequest::Query(statements)) => {
                let Some(sent) = statements.front() else {
                    return Err("more answers than statements".into());
                };
                let effective_statement = sent.effective_statement.clone();
                return self.answer(kind, body, &effective_statement);
            }
            Some(request) => return Err(format!("not an answer to {request:?}")),
        };
        Ok(found)
    }

    fn welcome(&mut self, kind: u8, body: &[u8]) -> Result<Option<ServerAnswer>, String> {
        match kind {
            b'R' if !self.authenticated => self.authenticated = true,
            b'K' if self.authenticated => {}
            b'Z' if self.authenticated && body == b"I" => {
                self.is_logged_in = true;
                return Ok(Some(ServerAnswer::LoggedIn));
            }
            _ => return Err("unexpected during the login".into()),
        }
        Ok(None)
    }

    /// Handles a message of the answer to `shown`.
    fn answer(
        &mut self,
        kind: u8,
        body: &[u8],
        effective_statement: &Statement,
    ) -> Result<Option<ServerAnswer>, String> {
        let copies_out = *effective_statement == Statement::CopyOut;
        match (self.phase, kind) {
            (Phase::Start, b'T') if effective_statement.has_rows() => self.phase = Phase::Rows,
            (Phase::Rows, b'D') => self.row(&row(body)?)?,
            (Phase::Rows, b'C') => return self.done(body),
            (Phase::Start, b'H') if copies_out => self.phase = Phase::CopyOut,
            (Phase::CopyOut, b'd') => {
                let line = String::from_utf8_lossy(body);
                let line = line.strip_suffix('\n').ok_or("a line without a newline")?;
                self.row(&line.split('\t').map(str::to_owned).collect::<Vec<_>>())?;
            }
            (Phase::CopyOut, b'c') => self.phase = Phase::CopyOutDone,
            (Phase::CopyOutDone, b'C') => return self.done(body),
            (Phase::Start, b'G') if *effective_statement == Statement::CopyIn => {
                self.phase = Phase::CopyIn;
                return Ok(Some(ServerAnswer::CopyIn));
            }
            (Phase::CopyIn, b'C') => return self.done(body),
            (Phase::Start, b'I') if *effective_statement == Statement::Empty => {
                return self.finish(String::new());
            }
            (Phase::Start, b'C')
                if !effective_statement.has_rows()
                    && !copies_out
                    && !matches!(effective_statement, Statement::CopyIn | Statement::Empty) =>
            {
                return self.done(body);
            }
            (phase, _) => return Err(format!("unexpected in phase {phase:?} of {effective_statement:?}")),
        }
        Ok(None)
    }

    fn row(&mut self, row: &[String]) -> Result<(), String> {
        let [execution, at, value] = row else { return Err(format!("a row of {} columns", row.len())) };
        if self.rows.execution.get_or_insert_with(|| execution.clone()) != execution {
            return Err("rows of two executions in one answer".into());
        }
        if *at != self.rows.count.to_string() {
            return Err(format!("row {at} instead of row {}", self.rows.count));
        }
        if value.len() > MAX_BUFFERED && !is_of_one_row(value.as_bytes()) {
            return Err("foreign bytes within a row".into());
        }
        if self.rows.count == 0 {
            self.rows.value = Some(value.clone());
        }
        self.rows.count += 1;
        Ok(())
    }

    fn done(&mut self, body: &[u8]) -> Result<Option<ServerAnswer>, String> {
        let tag = backend::command_tag(body).map_err(|e| e.to_string())?;
        let tag = String::from_utf8_lossy(tag).into_owned();
        self.finish(tag)
    }

    fn finish(&mut self, tag: String) -> Result<Option<ServerAnswer>, String> {
        self.phase = Phase::Start;
        self.done += 1;
        let rows = std::mem::take(&mut self.rows);
        let sent = match self.outstanding.front_mut() {
            Some(OutstandingRequest::Query(statements)) => statements.pop_front(),
            _ => match self.outstanding.pop_front() {
                Some(OutstandingRequest::Execute(sent)) => Some(sent),
                _ => None,
            },
        };
        let sent = sent.ok_or("CommandComplete without a statement")?;
        Ok(Some(ServerAnswer::Completed { sent, tag, rows }))
    }

    fn error(&mut self, body: &[u8]) -> Result<Option<ServerAnswer>, String> {
        let fields = backend::error(body).map_err(|e| e.to_string())?;
        let is_fatal = fields.is_fatal();
        self.is_over = is_fatal;
        if !is_fatal && (self.failed || self.outstanding.is_empty()) {
            return Err(format!("an error without an outstanding request: {fields}"));
        }
        self.failed = true;
        let code = String::from_utf8_lossy(fields.code).into_owned();
        let message = String::from_utf8_lossy(fields.message).into_owned();
        let got = PartialAnswer {
            done: self.done,
            rows: self.rows.count,
            is_in_copy_out: matches!(self.phase, Phase::CopyOut),
        };
        let (failed, undone) = self.skip(is_fatal);
        Ok(Some(ServerAnswer::Failed { code, message, is_fatal, failed, undone, got }))
    }

    /// Drops the outstanding requests up to the next ReadyForQuery, or all of them. Returns the statement
    /// that failed, if it was one, and those that did not complete.
    pub(super) fn skip(&mut self, all: bool) -> (Option<Statement>, Vec<Sent>) {
        self.phase = Phase::Start;
        self.rows = Rows::default();
        let mut undone = Vec::new();
        let failed = match self.outstanding.front() {
            Some(OutstandingRequest::Query(statements)) => {
                statements.front().map(|sent| sent.statement.clone())
            }
            Some(OutstandingRequest::Parse { statement, .. }) => Some(statement.clone()),
            Some(OutstandingRequest::Execute(sent)) => Some(sent.statement.clone()),
            _ => None,
        };
        while let Some(request) = self.outstanding.front_mut() {
            match request {
                OutstandingRequest::Query(statements) => {
                    undone.extend(statements.drain(..));
                    if !all {
                        break;
                    }
                }
                OutstandingRequest::Execute(sent) => undone.push(sent.clone()),
                OutstandingRequest::Sync if !all => break,
                _ => {}
            }
            self.outstanding.pop_front();
        }
        (failed, undone)
    }

    fn ready(&mut self, body: &[u8]) -> Result<Option<ServerAnswer>, String> {
        let status = backend::ready(body).map_err(|e| e.to_string())?;
        match self.outstanding.pop_front() {
            Some(OutstandingRequest::Sync) => {}
            Some(OutstandingRequest::Query(rest)) if rest.is_empty() => {}
            other => return Err(format!("ReadyForQuery before the answer to {other:?}")),
        }
        self.failed = false;
        self.done = 0;
        Ok(Some(ServerAnswer::Ready(status)))
    }
}

/// True if these bytes, which may be the start of a message, belong to one row of `huge` only.
fn is_of_one_row(bytes: &[u8]) -> bool {
    /// Maximum size of the part before the letters: lengths and the other columns.
    const HEAD: usize = 100;
    bytes.iter().skip(HEAD).all(|byte| *byte == b'x')
}

fn row(body: &[u8]) -> Result<Vec<String>, String> {
    let values = backend::data_row(body).map_err(|e| e.to_string())?;
    Ok(values
        .into_iter()
        .map(|value| String::from_utf8_lossy(value.unwrap_or_default()).into_owned())
        .collect())
}
