//! Model of a PostgreSQL server connection: responds to messages as far as a session depends on it.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet, VecDeque};
use std::rc::Rc;

use base::wire::backend::{self, Notice, TxStatus};
use base::wire::{frame, frontend};

/// A COPY FROM STDIN in progress.
struct CopyIn {
    extended: bool,
    /// Statements after it in the same Query message.
    rest: VecDeque<String>,
}

/// One server connection.
pub(super) struct FakeServer {
    standby: bool,
    tx: TxStatus,
    skip_until_sync: bool,
    copy: Option<CopyIn>,
    statements: HashMap<String, String>,
    portals: HashMap<String, String>,
    savepoints: HashSet<String>,
    input: Vec<u8>,
    pub(super) output: Vec<u8>,
    /// INSERTs not yet committed.
    uncommitted: Vec<String>,
    /// Committed INSERTs of all connections.
    committed: Rc<RefCell<Vec<String>>>,
}

/// The server has sent an ErrorResponse.
struct ErrorSent;

impl FakeServer {
    pub(super) fn new(standby: bool) -> FakeServer {
        FakeServer {
            standby,
            tx: TxStatus::Idle,
            skip_until_sync: false,
            copy: None,
            statements: HashMap::new(),
            portals: HashMap::new(),
            savepoints: HashSet::new(),
            input: Vec::new(),
            output: Vec::new(),
            uncommitted: Vec::new(),
            committed: Rc::default(),
        }
    }

    /// Creates a server that records its committed INSERTs in `committed`.
    pub(super) fn with_commit_log(standby: bool, committed: &Rc<RefCell<Vec<String>>>) -> FakeServer {
        FakeServer { committed: Rc::clone(committed), ..FakeServer::new(standby) }
    }

    /// True if it waits for COPY data.
    pub(super) fn is_copying(&self) -> bool {
        self.copy.is_some()
    }

    /// Processes bytes; the responses are appended to `output`.
    pub(super) fn receive(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
        while let Ok(Some(header)) = frame::header(&self.input) {
            if self.input.len() < header.length {
                return;
            }
            let frame: Vec<u8> = self.input.drain(..header.length).collect();
            self.message(header.kind, &frame[5..]);
        }
    }

    fn message(&mut self, kind: u8, body: &[u8]) {
        if self.copy.is_some() {
            return self.copy_message(kind);
        }
        if kind == b'S' {
            self.skip_until_sync = false;
            return self.ready();
        }
        if self.skip_until_sync || matches!(kind, b'H' | b'd' | b'c' | b'f' | b'X') {
            return;
        }
        match kind {
            b'Q' => {
                self.statements.remove("");
                self.portals.remove("");
                let text = text(frontend::query(body).unwrap());
                // Quoted semicolons have no space behind them.
                let statements = text.split("; ").map(|one| one.trim_end_matches(';').to_string());
                self.run_simple_query(statements.collect());
            }
            b'F' => {
                let ok = self.check_can_run("SELECT");
                if ok.is_ok() {
                    self.output.extend_from_slice(b"V\0\0\0\x08\xff\xff\xff\xff");
                }
                self.ready();
            }
            _ => self.skip_until_sync = self.extended(kind, body).is_err(),
        }
    }

    fn copy_message(&mut self, kind: u8) {
        if matches!(kind, b'd' | b'H' | b'S') {
            return;
        }
        let Some(copy) = self.copy.take() else { return };
        let done = if kind == b'c' {
            backend::put_command_complete(&mut self.output, "COPY 1");
            true
        } else {
            let _ = self.send_error("57014");
            false
        };
        match (copy.extended, done) {
            (true, done) => self.skip_until_sync = !done,
            (false, true) => self.run_simple_query(copy.rest),
            (false, false) => self.ready(),
        }
    }

    fn extended(&mut self, kind: u8, body: &[u8]) -> Result<(), ErrorSent> {
        match kind {
            b'P' => {
                let parse = frontend::parse(body).unwrap();
                let name = text(parse.name);
                let sql = text(parse.text);
                if name.is_empty() {
                    self.statements.remove("");
                }
                self.check_can_run(&sql)?;
                if self.statements.contains_key(&name) {
                    return self.send_error("42P05");
                }
                self.statements.insert(name, sql);
                backend::put_parse_complete(&mut self.output);
            }
            b'B' => {
                let head = frontend::bind_head(body).unwrap().unwrap();
                let portal = text(head.portal);
                let name = text(head.statement);
                let Some(sql) = self.statements.get(&name).cloned() else { return self.send_error("26000") };
                self.check_can_run(&sql)?;
                if !portal.is_empty() && self.portals.contains_key(&portal) {
                    return self.send_error("42P03");
                }
                self.portals.insert(portal, sql);
                backend::put_bind_complete(&mut self.output);
            }
            b'D' => {
                let target = frontend::describe(body).unwrap();
                let (known, code) = match target.kind {
                    b'S' => (self.statements.contains_key(&text(target.name)), "26000"),
                    _ => (self.portals.contains_key(&text(target.name)), "34000"),
                };
                if !known {
                    return self.send_error(code);
                }
                if target.kind == frontend::STATEMENT && self.tx == TxStatus::Failed {
                    return self.send_error("25P02");
                }
                if target.kind == b'S' {
                    self.output.extend_from_slice(b"t\0\0\0\x06\0\0");
                }
                backend::put_no_data(&mut self.output);
            }
            b'E' => {
                let portal = text(frontend::execute(body).unwrap().portal);
                let Some(sql) = self.portals.get(&portal).cloned() else { return self.send_error("34000") };
                if sql == COPY && !self.standby {
                    self.check_can_run(&sql)?;
                    self.begin_copy(true, VecDeque::new());
                } else {
                    self.run(&sql, true)?;
                }
            }
            b'C' => {
                let target = frontend::close(body).unwrap();
                match target.kind {
                    b'S' => self.statements.remove(&text(target.name)),
                    _ => self.portals.remove(&text(target.name)),
                };
                backend::put_close_complete(&mut self.output);
            }
            other => panic!("the session sent a message of type {:?}", other as char),
        }
        Ok(())
    }

    fn begin_copy(&mut self, extended: bool, rest: VecDeque<String>) {
        self.output.extend_from_slice(b"G\0\0\0\x07\0\0\0");
        self.copy = Some(CopyIn { extended, rest });
    }

    /// Runs the statements of a simple query and sends ReadyForQuery.
    fn run_simple_query(&mut self, mut rest: VecDeque<String>) {
        while let Some(sql) = rest.pop_front() {
            if sql == COPY && !self.standby && self.tx != TxStatus::Failed {
                return self.begin_copy(false, rest);
            }
            if self.run(&sql, false).is_err() {
                break;
            }
        }
        self.ready();
    }

    fn ready(&mut self) {
        if self.tx == TxStatus::Idle {
            self.portals.clear();
            self.committed.borrow_mut().append(&mut self.uncommitted);
        }
        backend::put_ready(&mut self.output, self.tx);
    }

    /// A failed transaction accepts only its end.
    fn check_can_run(&mut self, sql: &str) -> Result<(), ErrorSent> {
        if sql.starts_with("BAD") {
            return self.send_error("42601");
        }
        if self.tx == TxStatus::Failed && !(sql.starts_with("COMMIT") || sql.starts_with("ROLLBACK")) {
            return self.send_error("25P02");
        }
        Ok(())
    }

    fn send_error(&mut self, code: &str) -> Result<(), ErrorSent> {
        let notice = Notice { severity: "ERROR", code, message: "no", detail: None, hint: None };
        backend::put_error(&mut self.output, &notice);
        match self.tx {
            TxStatus::Idle => {
                self.portals.clear();
                self.uncommitted.clear();
            }
            _ => self.tx = TxStatus::Failed,
        }
        Err(ErrorSent)
    }

    fn run(&mut self, sql: &str, extended: bool) -> Result<(), ErrorSent> {
        self.check_can_run(sql)?;
        let words: Vec<&str> = sql.split(' ').take_while(|word| *word != "/*").collect();
        let tag = match words.as_slice() {
            [""] => {
                backend::put_empty_query(&mut self.output);
                return Ok(());
            }
            ["BEGIN", ..] => {
                if self.tx == TxStatus::Idle {
                    self.tx = TxStatus::InTransaction;
                }
                "BEGIN"
            }
            ["COMMIT"] if self.tx != TxStatus::Failed => {
                self.committed.borrow_mut().append(&mut self.uncommitted);
                self.end("COMMIT")
            }
            ["COMMIT" | "ROLLBACK" | "ABORT"] => self.end("ROLLBACK"),
            ["SAVEPOINT" | "ROLLBACK", ..] if self.tx == TxStatus::Idle => return self.send_error("25P01"),
            ["SAVEPOINT", name] => {
                self.savepoints.insert((*name).to_string());
                "SAVEPOINT"
            }
            ["ROLLBACK", "TO", name] if self.savepoints.contains(*name) => {
                self.tx = TxStatus::InTransaction;
                "ROLLBACK"
            }
            ["RELEASE", name] => {
                self.savepoints.remove(*name);
                "RELEASE"
            }
            ["ROLLBACK", "TO", _] => return self.send_error("3B001"),
            ["WITH", "RECURSIVE", "found", ..] => {
                backend::put_data_row(&mut self.output, &[Some(b"|")]);
                "SELECT 1"
            }
            ["SELECT", "1/0"] => return self.send_error("22012"),
            ["SELECT", ..] => {
                if !extended {
                    self.output.extend_from_slice(b"T\0\0\0\x06\0\0");
                }
                // The session's own statements of this form have a condition that is never true.
                if sql.starts_with("SELECT WHERE ") {
                    "SELECT 0"
                } else {
                    // The row contains the text, so that tests see which statement was run.
                    backend::put_data_row(&mut self.output, &[Some(sql.as_bytes())]);
                    "SELECT 1"
                }
            }
            ["INSERT" | "COPY", ..] if self.standby => return self.send_error("25006"),
            ["INSERT", ..] => {
                self.uncommitted.push(sql.to_owned());
                "INSERT 0 1"
            }
            ["SET", ..] => "SET",
            ["RESET", ..] => "RESET",
            ["DISCARD", "ALL"] => {
                self.statements.clear();
                "DISCARD ALL"
            }
            ["DISCARD", _] => "DISCARD",
            ["PREPARE", name, ..] => {
                if self.statements.contains_key(*name) {
                    return self.send_error("42P05");
                }
                let inner = sql.split(" AS ").last().unwrap();
                self.statements.insert((*name).to_string(), inner.to_string());
                "PREPARE"
            }
            ["EXECUTE", name] => {
                let Some(sql) = self.statements.get(*name).cloned() else { return self.send_error("26000") };
                if !sql.starts_with("SELECT") && !sql.starts_with("INSERT") {
                    return self.send_error("54001");
                }
                return self.run(&sql, extended);
            }
            ["DEALLOCATE", name] => {
                if *name != "ALL" && self.statements.remove(*name).is_none() {
                    return self.send_error("26000");
                }
                if *name == "ALL" {
                    self.statements.clear();
                }
                "DEALLOCATE"
            }
            _ => panic!("the session sent {sql:?}"),
        };
        backend::put_command_complete(&mut self.output, tag);
        Ok(())
    }

    fn end(&mut self, tag: &'static str) -> &'static str {
        self.tx = TxStatus::Idle;
        self.portals.clear();
        self.savepoints.clear();
        self.uncommitted.clear();
        tag
    }
}

/// The only COPY statement that the server supports.
pub(super) const COPY: &str = "COPY t FROM STDIN";

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
