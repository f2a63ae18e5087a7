//! The SQL statements of the simulation. Each has exactly one text, which the simulated servers can parse.

use std::fmt;

/// Value of a row of table `ledger`. At most one statement of a run writes it.
pub(super) type Id = u64;

/// Number of rows of `numbers` and `wide`.
pub(super) const ROWS: u64 = 40;

/// Size of a row of `huge`, in bytes.
pub(super) const HUGE: usize = 40_000;

/// An SQL statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Statement {
    Insert(Vec<Id>),
    /// INSERT with a parameter; only as a prepared statement.
    InsertParameter,
    /// A SELECT of a function that writes.
    WritingFunction(Id),
    SelectById(Id),
    Rows(u64),
    /// SELECT of rows of about 1 kB.
    Wide(u64),
    /// SELECT of rows so long that they are forwarded before they are complete.
    Huge(u64),
    Sleep(u64),
    Begin,
    BeginReadOnly,
    BeginRepeatable,
    /// Begins a READ ONLY transaction at REPEATABLE READ, whose snapshot a standby can serve.
    BeginSnapshot,
    /// Returns the number of commits in the snapshot of such a transaction.
    CountCommits,
    Commit,
    Rollback,
    Savepoint(String),
    RollbackTo(String),
    Release(String),
    Set {
        name: String,
        value: String,
    },
    SetLocal {
        name: String,
        value: String,
    },
    Show(String),
    /// The query of the program for advisory locks.
    FindLocks,
    Reset(String),
    DiscardAll,
    /// DISCARD of plans or sequences, which the model does not have.
    Discard(String),
    Prepare {
        name: String,
        inner: Box<Statement>,
    },
    Execute {
        name: String,
        id: Option<Id>,
    },
    Deallocate(String),
    CreateTemp(String),
    InsertTemp(String),
    ReadTemp(String),
    Listen,
    Unlisten,
    ListeningChannels,
    Lock(u64),
    Unlock(u64),
    Declare(String),
    Fetch(String),
    CopyIn,
    CopyOut,
    /// Fails at run time.
    DivisionByZero,
    /// A syntax error.
    SyntaxError,
    Empty,
}

impl Statement {
    /// True if it only reads.
    pub(super) fn is_read(&self) -> bool {
        use Statement::{CopyOut, Empty, Huge, Rows, SelectById, Show, Wide};
        matches!(
            self,
            SelectById(_) | Rows(_) | Wide(_) | Huge(_) | Show(_) | CopyOut | Empty | Statement::CountCommits
        )
    }

    /// Rows of table `ledger` that it writes, unless they are passed as a parameter.
    pub(super) fn ids(&self) -> &[Id] {
        match self {
            Statement::Insert(ids) => ids,
            Statement::WritingFunction(id) | Statement::Execute { id: Some(id), .. } => {
                std::slice::from_ref(id)
            }
            _ => &[],
        }
    }

    /// True if it pins the session to its server connection.
    pub(super) fn pins_session(&self) -> bool {
        use Statement::{CreateTemp, Declare, Listen, Lock};
        matches!(self, CreateTemp(_) | Listen | Lock(_) | Declare(_))
    }

    /// True if it begins or ends a transaction.
    pub(super) fn controls_transaction(&self) -> bool {
        self.begins_transaction() || self.ends_transaction()
    }

    pub(super) fn begins_transaction(&self) -> bool {
        matches!(
            self,
            Statement::Begin
                | Statement::BeginReadOnly
                | Statement::BeginRepeatable
                | Statement::BeginSnapshot
        )
    }

    pub(super) fn ends_transaction(&self) -> bool {
        matches!(self, Statement::Commit | Statement::Rollback)
    }

    /// True if it returns rows.
    pub(super) fn has_rows(&self) -> bool {
        use Statement::{
            DivisionByZero, Fetch, Huge, ListeningChannels, Lock, ReadTemp, Rows, SelectById, Show, Sleep,
            Unlock, Wide, WritingFunction,
        };
        matches!(
            self,
            WritingFunction(_)
                | SelectById(_)
                | Rows(_)
                | Wide(_)
                | Huge(_)
                | Sleep(_)
                | Show(_)
                | Statement::FindLocks
                | ReadTemp(_)
                | ListeningChannels
                | Fetch(_)
        ) || matches!(self, Lock(_) | Unlock(_) | DivisionByZero | Statement::CountCommits)
    }

    /// Start of its command tag.
    pub(super) fn tag(&self) -> &'static str {
        use Statement::*;
        match self {
            Insert(_) | InsertParameter | InsertTemp(_) => "INSERT 0 ",
            Begin | BeginReadOnly | BeginRepeatable | BeginSnapshot => "BEGIN",
            Commit => "COMMIT",
            Rollback | RollbackTo(_) => "ROLLBACK",
            Savepoint(_) => "SAVEPOINT",
            Release(_) => "RELEASE",
            Set { .. } | SetLocal { .. } => "SET",
            Show(_) => "SHOW",
            FindLocks => "SELECT",
            Reset(_) => "RESET",
            DiscardAll => "DISCARD ALL",
            Discard(_) => "DISCARD",
            Prepare { .. } => "PREPARE",
            Deallocate(_) => "DEALLOCATE",
            CreateTemp(_) => "CREATE TABLE",
            Listen => "LISTEN",
            Unlisten => "UNLISTEN",
            Declare(_) => "DECLARE CURSOR",
            Fetch(_) => "FETCH ",
            CopyIn | CopyOut => "COPY ",
            _ => "SELECT ",
        }
    }

    /// Parses a text; `None` if it is not a statement of the simulation.
    pub(super) fn parse(text: &str) -> Option<Statement> {
        use Statement::*;
        let words: Vec<&str> =
            text.split([' ', '(', ')', ',', ';']).filter(|word| !word.is_empty()).collect();
        let owned = |word: &str| word.to_owned();
        let found = match words.as_slice() {
            [] => Empty,
            ["INSERT", "INTO", "ledger", "VALUES", "$1"] => InsertParameter,
            ["INSERT", "INTO", "ledger", "VALUES", ids @ ..] => Insert(numbers(ids)?),
            ["INSERT", "INTO", table, "VALUES", ..] => InsertTemp(owned(table)),
            ["SELECT", "book", id] => WritingFunction(id.parse().ok()?),
            ["SELECT", "n", "FROM", "ledger", "WHERE", "n", "=", id] => SelectById(id.parse().ok()?),
            ["SELECT", "n", "FROM", "numbers", "LIMIT", rows] => Rows(rows.parse().ok()?),
            ["SELECT", "n", "FROM", "wide", "LIMIT", rows] => Wide(rows.parse().ok()?),
            ["SELECT", "n", "FROM", "huge", "LIMIT", rows] => Huge(rows.parse().ok()?),
            ["SELECT", "n", "FROM", "ledger"] => CountCommits,
            ["SELECT", "n", "FROM", table] => ReadTemp(owned(table)),
            ["SELECT", "pg_sleep", seconds] => Sleep(seconds.parse().ok()?),
            ["SELECT", "pg_advisory_lock", key] => Lock(key.parse().ok()?),
            ["SELECT", "pg_advisory_unlock", key] => Unlock(key.parse().ok()?),
            ["/*NO", "LOAD", "BALANCE*/", "SELECT", "pg_listening_channels"] => ListeningChannels,
            ["SELECT", "1/0", ..] => DivisionByZero,
            ["SELEC", ..] => SyntaxError,
            ["BEGIN"] => Begin,
            ["BEGIN", "READ", "ONLY"] => BeginReadOnly,
            ["BEGIN", "ISOLATION", "LEVEL", "REPEATABLE", "READ"] => BeginRepeatable,
            ["BEGIN", "ISOLATION", "LEVEL", "REPEATABLE", "READ", "READ", "ONLY"] => BeginSnapshot,
            ["COMMIT"] => Commit,
            ["ROLLBACK" | "ABORT"] => Rollback,
            ["SAVEPOINT", name] => Savepoint(owned(name)),
            ["ROLLBACK", "TO", name] => RollbackTo(owned(name)),
            ["RELEASE", name] => Release(owned(name)),
            ["SET", "LOCAL", name, "TO" | "=", value] => {
                SetLocal { name: owned(name), value: unquote(value) }
            }
            ["SET", name, "TO", value] => {
                Set { name: unquote(name), value: unquote(value.trim_start_matches('E')) }
            }
            _ if text.contains("pg_lock_status()") => FindLocks,
            ["SHOW", name] => Show(owned(name)),
            ["RESET", name] => Reset(unquote(name)),
            ["DISCARD", "ALL"] => DiscardAll,
            ["DISCARD", what @ ("PLANS" | "SEQUENCES")] => Discard(owned(what)),
            ["PREPARE", name, ..] => {
                let (_, inner) = text.split_once(" AS ")?;
                Prepare { name: owned(name), inner: Box::new(Statement::parse(inner)?) }
            }
            ["EXECUTE", name] => Execute { name: owned(name), id: None },
            ["EXECUTE", name, id] => Execute { name: owned(name), id: id.parse().ok() },
            ["DEALLOCATE", name] => Deallocate(owned(name)),
            ["CREATE", "TEMP", "TABLE", name, ..] => CreateTemp(owned(name)),
            ["LISTEN", _] => Listen,
            ["UNLISTEN", _] => Unlisten,
            ["DECLARE", name, "CURSOR", "WITH", "HOLD", ..] => Declare(owned(name)),
            ["FETCH", "1", "FROM", name] => Fetch(owned(name)),
            ["COPY", "ledger", "FROM", "STDIN"] => CopyIn,
            ["COPY", "numbers", "TO", "STDOUT"] => CopyOut,
            _ => return None,
        };
        Some(found)
    }
}

fn numbers(words: &[&str]) -> Option<Vec<Id>> {
    words.iter().map(|word| word.parse().ok()).collect()
}

fn unquote(word: &str) -> String {
    word.trim_matches(['\'', '"']).to_owned()
}

impl fmt::Display for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use Statement::*;
        match self {
            Insert(ids) => {
                let rows: Vec<String> = ids.iter().map(|id| format!("({id})")).collect();
                write!(f, "INSERT INTO ledger VALUES {}", rows.join(", "))
            }
            InsertParameter => f.write_str("INSERT INTO ledger VALUES ($1)"),
            WritingFunction(id) => write!(f, "SELECT book({id})"),
            SelectById(id) => write!(f, "SELECT n FROM ledger WHERE n = {id}"),
            Rows(rows) => write!(f, "SELECT n FROM numbers LIMIT {rows}"),
            Wide(rows) => write!(f, "SELECT n FROM wide LIMIT {rows}"),
            Huge(rows) => write!(f, "SELECT n FROM huge LIMIT {rows}"),
            Sleep(seconds) => write!(f, "SELECT pg_sleep({seconds})"),
            Begin => f.write_str("BEGIN"),
            BeginReadOnly => f.write_str("BEGIN READ ONLY"),
            BeginRepeatable => f.write_str("BEGIN ISOLATION LEVEL REPEATABLE READ"),
            BeginSnapshot => f.write_str("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"),
            CountCommits => f.write_str("SELECT n FROM ledger"),
            Commit => f.write_str("COMMIT"),
            Rollback => f.write_str("ROLLBACK"),
            Savepoint(name) => write!(f, "SAVEPOINT {name}"),
            RollbackTo(name) => write!(f, "ROLLBACK TO {name}"),
            Release(name) => write!(f, "RELEASE {name}"),
            Set { name, value } => write!(f, "SET {name} TO '{value}'"),
            SetLocal { name, value } => write!(f, "SET LOCAL {name} TO '{value}'"),
            FindLocks => write!(f, "SELECT pg_lock_status()"),
            Show(name) => write!(f, "SHOW {name}"),
            Reset(name) => write!(f, "RESET {name}"),
            DiscardAll => f.write_str("DISCARD ALL"),
            Discard(what) => write!(f, "DISCARD {what}"),
            Prepare { name, inner } if **inner == InsertParameter => {
                write!(f, "PREPARE {name} (int) AS {inner}")
            }
            Prepare { name, inner } => write!(f, "PREPARE {name} AS {inner}"),
            Execute { name, id: Some(id) } => write!(f, "EXECUTE {name} ({id})"),
            Execute { name, id: None } => write!(f, "EXECUTE {name}"),
            Deallocate(name) => write!(f, "DEALLOCATE {name}"),
            CreateTemp(name) => write!(f, "CREATE TEMP TABLE {name} (n int)"),
            InsertTemp(name) => write!(f, "INSERT INTO {name} VALUES (1)"),
            ReadTemp(name) => write!(f, "SELECT n FROM {name}"),
            Listen => f.write_str("LISTEN news"),
            Unlisten => f.write_str("UNLISTEN *"),
            ListeningChannels => f.write_str("/*NO LOAD BALANCE*/ SELECT pg_listening_channels()"),
            Lock(key) => write!(f, "SELECT pg_advisory_lock({key})"),
            Unlock(key) => write!(f, "SELECT pg_advisory_unlock({key})"),
            Declare(name) => {
                write!(f, "DECLARE {name} CURSOR WITH HOLD FOR SELECT n FROM numbers LIMIT {ROWS}")
            }
            Fetch(name) => write!(f, "FETCH 1 FROM {name}"),
            CopyIn => f.write_str("COPY ledger FROM STDIN"),
            CopyOut => f.write_str("COPY numbers TO STDOUT"),
            DivisionByZero => f.write_str("SELECT 1/0 FROM numbers"),
            SyntaxError => f.write_str("SELEC 1"),
            Empty => Ok(()),
        }
    }
}
