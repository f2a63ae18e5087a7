//! Result of parsing a text: plain data that outlives the parse tree.
//!
//! It must not depend on how the data is collected (`classify`, `collect`) or used (`route`).

use std::cell::Cell;
use std::fmt;
use std::rc::{Rc, Weak};

use serde::{Deserialize, Serialize};

use super::code::{Access, Code, Events};
use super::effect::StatementEffect;
use super::fingerprint::{Fingerprint, fingerprint};
use super::quote_ident;
use super::row_choice::{Choice, OrderedJoin};
use super::unparsed::unparsed_statement;

/// Bytes of a text too long to be parsed that are searched for words.
const MAX_START: usize = 4096;

/// Parse result of one text.
#[derive(Clone, Debug, PartialEq)]
pub struct ParsedQuery {
    /// Result of the parser; the first error if a statement could not be parsed.
    pub parse: ParseOutcome,
    /// The statements in order. Those that could not be parsed are `Ddl`, `Other` or `Unknown`, without
    /// names.
    pub statements: Vec<Statement>,
    /// Effect of the statements together.
    pub effect: StatementEffect,
    /// A statement reads, writes or calls an object.
    uses_objects: bool,
    /// Its address is the ID.
    identity: Rc<()>,
    /// The text is nothing but a call of `pg_cancel_backend` or `pg_terminate_backend`.
    pub signals_process: bool,
    /// Reads the start time of the transaction, which differs between nodes.
    pub reads_transaction_time: bool,
    /// The log has the text as one that could not be parsed.
    pub is_logged: Cell<bool>,

    fingerprint: Cell<Option<Fingerprint>>,
}

impl ParsedQuery {
    /// Creates the result for a text.
    pub fn new(parse: ParseOutcome, statements: Vec<Statement>) -> ParsedQuery {
        ParsedQuery {
            parse,
            effect: StatementEffect::of(parse, &statements),
            signals_process: matches!(
                &*statements,
                [Statement { process_call: Some(ProcessCall::Cancel | ProcessCall::Terminate), .. }]
            ),
            reads_transaction_time: statements.iter().any(|statement| statement.reads_transaction_time),
            uses_objects: statements.iter().any(|statement| statement.used_objects().next().is_some()),
            statements,
            identity: Rc::default(),
            is_logged: Cell::new(false),

            fingerprint: Cell::new(None),
        }
    }

    /// Creates the result for one statement that may have any effect.
    pub fn unknown(parse: ParseOutcome) -> ParsedQuery {
        ParsedQuery::new(parse, vec![Statement::new(Kind::Unknown)])
    }

    /// Creates the result for a text that is too long to be parsed. `start`: as much of it as is available.
    pub fn too_long(start: &[u8]) -> ParsedQuery {
        let start = String::from_utf8_lossy(start.get(..MAX_START).unwrap_or(start));
        ParsedQuery::new(ParseOutcome::TooLong, vec![unparsed_statement(&start, true)])
    }

    /// True if the text has the same properties with other numbers and strings in it.
    pub(super) fn is_independent_of_literals(&self) -> bool {
        let reads_arguments =
            |name: &Name| matches!(&*name.name, "set_config" | "pg_cancel_backend" | "pg_terminate_backend");
        !self.statements.iter().any(|it| it.reads_role_setting || it.functions.iter().any(reads_arguments))
    }

    /// Returns a number that no other result has while this one or its [`WeakQueryId`] exists.
    #[inline]
    pub fn id(&self) -> usize {
        Rc::as_ptr(&self.identity).addr()
    }

    pub fn weak_id(&self) -> WeakQueryId {
        WeakQueryId(Rc::downgrade(&self.identity))
    }

    /// True if a statement reads, writes or calls an object. DDL usually only defines one.
    pub fn uses_objects(&self) -> bool {
        self.uses_objects
    }

    /// Estimates its memory in bytes.
    pub fn memory(&self) -> usize {
        let of_statement = |one: &Statement| {
            size_of::<Statement>()
                + (one.relations.len() + one.functions.len() + one.mentions.len()) * Name::MEMORY
                + one.choices.iter().map(Choice::memory).sum::<usize>()
                + one.scans.iter().flatten().map(OrderedJoin::memory).sum::<usize>()
        };
        size_of::<ParsedQuery>() + self.statements.iter().map(of_statement).sum::<usize>()
    }

    /// True if every statement was parsed, so that the effects of the text are known.
    pub fn is_parsed(&self) -> bool {
        matches!(self.parse, ParseOutcome::Ok | ParseOutcome::Empty)
    }

    /// Returns the fingerprint of `text`, which must be the parsed text; it is calculated once.
    #[inline]
    pub fn fingerprint(&self, text: &[u8]) -> Fingerprint {
        self.fingerprint.get().unwrap_or_else(|| {
            let new = fingerprint(text);
            self.fingerprint.set(Some(new));
            new
        })
    }

    /// Returns the fingerprint if it was computed before.
    #[inline]
    pub fn known_fingerprint(&self) -> Option<Fingerprint> {
        self.fingerprint.get()
    }

    /// Sets the fingerprint of a text that is not kept.
    pub fn set_fingerprint(&self, fingerprint: Fingerprint) {
        self.fingerprint.set(Some(fingerprint));
    }

    /// Returns the statement if the text holds exactly one.
    pub fn single(&self) -> Option<&Statement> {
        match self.statements.as_slice() {
            [statement] => Some(statement),
            _ => None,
        }
    }
}

/// Reserves the ID of a parse result without keeping its memory.
#[derive(Debug)]
pub struct WeakQueryId(Weak<()>);

impl WeakQueryId {
    /// True if the result still exists.
    pub fn is_alive(&self) -> bool {
        self.0.strong_count() > 0
    }
}

/// Result of the parser. Everything but `Ok` and `Empty` must be treated as a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ParseOutcome {
    /// Parsed.
    Ok,
    /// No statement: only white space, comments and semicolons.
    Empty,
    /// Not accepted by the grammar; the server will report the error.
    Failed,
    /// Nested too deep, or names too many relations, functions or CTEs.
    TooDeep,
    /// Too long to be parsed, or its parser process has failed.
    TooLong,
    /// Not valid UTF-8: the client uses another encoding.
    NotUtf8,
}

/// One statement.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Statement {
    /// Its kind; a statement inside another one (PREPARE, EXPLAIN, DECLARE) has its own properties there.
    pub kind: Kind,
    /// Relations read or written, each once, without names of CTEs.
    pub relations: Vec<Name>,
    /// Relations written, created, altered or dropped.
    pub written: Vec<Name>,
    /// Functions called anywhere in the statement, each once.
    pub functions: Vec<Name>,
    /// Operators, types and columns, each once: the catalog tells whether functions are behind them.
    pub mentions: Vec<(Access, Name)>,
    /// The kinds of its writes.
    pub events: Events,
    /// For DDL: the only relations that it may redefine; `None`: it may change any object.
    pub defines: Option<Vec<Name>>,
    /// DDL that creates, changes or drops no relation or sequence besides those in `written` and `defines`, their partitions and
    /// children, and the tables that their foreign keys refer to.
    pub changes_only_named: bool,
    /// DDL that creates, replaces or drops functions or procedures, and nothing else.
    pub defines_only_functions: bool,
    /// DROP INDEX without CASCADE.
    pub drops_index: bool,
    /// DDL that neither attaches nor enables code of users, and runs only code that tables and types have already.
    pub adds_no_code: bool,
    /// Creates a view, a trigger, a rule, or a default or check that may call a function.
    pub attaches_code: bool,
    /// For DDL: the code that it may run, besides event triggers.
    pub ddl_code: DdlCode,
    /// FOR UPDATE, FOR SHARE etc., at any depth.
    pub row_locks: bool,
    /// Places at which it chooses rows by their position, at any depth.
    pub choices: Vec<Choice>,
    /// The tables and conditions of each SELECT, at any depth. `None` ends the list, and stands for a SELECT that unique keys
    /// cannot restrict to one row.
    pub scans: Vec<Option<OrderedJoin>>,
    /// Contains INSERT, UPDATE, DELETE or MERGE at any depth, or SELECT INTO.
    pub modifies: bool,
    /// Has the keyword DEFAULT as a value.
    pub sets_default: bool,
    /// Temporary relations that it creates.
    pub creates_temp: Vec<Name>,
    /// The temporary relations are dropped at the end of the transaction (ON COMMIT DROP).
    pub drops_at_commit: bool,
    /// Relations that it drops.
    pub drops: Vec<Name>,
    /// Parameters that it sets with `set_config`.
    pub set_config: Vec<SetConfig>,
    /// Effect on the advisory locks of the session.
    pub advisory: Advisory,
    /// A SELECT whose only column is its only call in `advisory`. Each execution of the call returns a row.
    pub is_lone_lock_call: bool,
    /// Reads a setting that differs between the primary and a standby, or one that only the server knows.
    pub reads_role_setting: bool,
    /// Server processes that it cancels or terminates.
    pub signaled: SignaledProcesses,
    /// Set if it is a SELECT of nothing but this call.
    pub process_call: Option<ProcessCall>,
    /// ALTER EXTENSION … UPDATE.
    pub updates_extension: bool,
    /// The result depends on time, random values or the current user, not only on relations and settings.
    pub time_dependent: bool,
    /// Has a literal such as `'today'`, which the server may read by its clock.
    pub has_time_keyword: bool,
    /// Calls now(), CURRENT_TIMESTAMP etc., which return the start time of the transaction.
    pub reads_transaction_time: bool,
    /// Number of arguments of EXECUTE.
    pub arguments: u16,
    /// Prepared statement that it executes inside another command (CREATE TABLE AS EXECUTE).
    pub executes: Option<Box<str>>,
    /// Database that must have no other sessions, because it is dropped, renamed or copied.
    pub exclusive_database: Option<Box<str>>,
    /// The action on `exclusive_database`, if there is one.
    pub database_action: DatabaseAction,
    /// The statement ends these sessions itself: DROP DATABASE WITH (FORCE).
    pub is_forced: bool,
    /// The statement may change objects that all databases share, such as roles.
    pub affects_other_databases: bool,
    /// The body of DO may change what a login finds.
    pub has_login_command: bool,
    /// For DDL and TRUNCATE: queries whose results may change.
    pub affects: AffectedResults,
    /// Code that it runs besides `functions` and `relations`, such as the body of DO.
    pub code: Option<Box<Code>>,
}

/// The code that DDL may run. Only `Any` may leave session state, or create an event trigger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DdlCode {
    None,
    /// Harmless types and functions of PostgreSQL, such as `text` and `now()`, unless `search_path` hides them.
    Builtin,
    Any,
}

/// A function that returns or takes a process ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProcessCall {
    /// `pg_backend_pid`.
    OwnId,
    /// `pg_cancel_backend`.
    Cancel,
    /// `pg_terminate_backend`.
    Terminate,
}

/// Server processes that a statement cancels or terminates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignaledProcesses {
    /// Process IDs in the text.
    pub pids: Vec<i32>,
    /// Number of the parameter that holds a process ID, from 1.
    pub parameter: Option<u16>,
    /// The statement terminates the processes that a query finds.
    pub terminates_many: bool,
}

impl SignaledProcesses {
    /// True if the statement signals no process.
    pub fn is_none(&self) -> bool {
        self.pids.is_empty() && self.parameter.is_none() && !self.terminates_many
    }
}

/// Queries whose results a statement may change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AffectedResults {
    /// Any.
    #[default]
    Any,
    /// Queries that read the written relations, unless other relations depend on them.
    OfWritten,
    /// Queries that read a relation with the written name: a new one, or a materialized view.
    OfNamed,
    /// None: comments, indexes, passwords.
    None,
}

/// A call of `set_config`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetConfig {
    /// All arguments are constants.
    Known {
        name: Box<str>,
        value: Box<str>,
        /// For the transaction only.
        local: bool,
    },
    /// Some arguments are known only to the server.
    Unknown {
        /// The parameter, if it is a constant.
        name: Option<Box<str>>,
        /// The call may set the role, which RESET ALL keeps.
        may_set_role: bool,
        /// For the transaction only, as far as known.
        local: bool,
        /// Name, value and the flag for local. The value is `Other` if the call may not run.
        arguments: Box<[super::Argument; 3]>,
    },
}

/// Calls that take or release session-level advisory locks, which outlive a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advisory {
    /// Number of calls that take a lock (`pg_advisory_lock` etc.), successful or not.
    pub acquired: u32,
    /// Number of calls that release a lock.
    pub released: u32,
    /// Releases all locks.
    pub releases_all: bool,
    /// The numbers are not reliable: only a SELECT of nothing but such calls runs each exactly once.
    pub uncounted: bool,
}

impl Statement {
    /// Creates a statement without properties other than its kind.
    pub fn new(kind: Kind) -> Statement {
        Statement {
            kind,
            relations: Vec::new(),
            written: Vec::new(),
            functions: Vec::new(),
            mentions: Vec::new(),
            events: Events::NONE,
            defines: None,
            changes_only_named: false,
            defines_only_functions: false,
            drops_index: false,
            adds_no_code: false,
            attaches_code: false,
            sets_default: false,
            ddl_code: DdlCode::Any,
            row_locks: false,
            choices: Vec::new(),
            scans: Vec::new(),
            modifies: false,
            creates_temp: Vec::new(),
            drops_at_commit: false,
            drops: Vec::new(),
            set_config: Vec::new(),
            advisory: Advisory::default(),
            is_lone_lock_call: false,
            reads_role_setting: false,
            signaled: SignaledProcesses::default(),
            process_call: None,
            updates_extension: false,
            time_dependent: false,
            has_time_keyword: false,
            reads_transaction_time: false,
            arguments: 0,
            executes: None,
            exclusive_database: None,
            database_action: DatabaseAction::Drop,
            is_forced: false,
            affects_other_databases: false,
            has_login_command: false,
            affects: AffectedResults::Any,
            code: None,
        }
    }

    /// Creates a statement that runs this code.
    pub(super) fn with_code(kind: Kind, code: Code) -> Statement {
        Statement { code: (code != Code::default()).then(|| Box::new(code)), ..Statement::new(kind) }
    }

    /// Returns the name of the prepared statement that must exist on its node.
    pub fn prepared_name(&self) -> Option<&str> {
        match &self.kind {
            Kind::Execute(name) | Kind::Prepare { name, .. } | Kind::Deallocate(Some(name)) => Some(name),
            Kind::Explain { inner, .. } => inner.prepared_name(),
            _ => self.executes.as_deref(),
        }
    }

    /// Returns the statement that EXPLAIN ANALYZE runs, or the statement itself.
    pub fn run_statement(&self) -> &Statement {
        match &self.kind {
            // The cursor is not created.
            Kind::Explain { analyze: true, inner } if !matches!(inner.kind, Kind::Declare { .. }) => inner,
            _ => self,
        }
    }
}

/// Name of a relation or function as written, folded to lower case by the grammar unless quoted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name {
    /// The schema, if one was written.
    pub schema: Option<Box<str>>,
    /// The name without schema.
    pub name: Box<str>,
}

impl Name {
    /// Estimated memory of a name in bytes.
    pub const MEMORY: usize = 64;

    /// Creates a name with or without a schema.
    pub fn new(schema: Option<&str>, name: &str) -> Name {
        Name { schema: schema.map(Box::from), name: Box::from(name) }
    }

    /// Returns the name as quoted identifiers.
    pub fn quoted(&self) -> String {
        let schema = self.schema.as_deref().map(|schema| quote_ident(schema) + ".");
        schema.unwrap_or_default() + &quote_ident(&self.name)
    }

    /// True if the written schema is the schema for temporary relations.
    pub fn in_temp_schema(&self) -> bool {
        self.schema.as_deref().is_some_and(|s| s == "pg_temp" || s.starts_with("pg_temp_"))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.schema {
            Some(schema) => write!(f, "{schema}.{}", self.name),
            None => f.write_str(&self.name),
        }
    }
}

/// Kind of a statement, with the details that a session needs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant is the SQL command of that name")]
pub enum Kind {
    /// SELECT, TABLE, VALUES, WITH … SELECT.
    Select,
    Insert,
    Update,
    Delete,
    Merge,
    Truncate,
    CopyFrom,
    CopyTo {
        /// TO STDOUT; otherwise to a file or program of the server.
        to_client: bool,
    },
    Begin(BeginOptions),
    Commit {
        chain: bool,
    },
    Rollback {
        chain: bool,
    },
    Savepoint(Box<str>),
    Release(Box<str>),
    RollbackTo(Box<str>),
    PrepareTransaction,
    CommitPrepared,
    RollbackPrepared,
    /// SET of one parameter; the name in lower case ("role", "session_authorization", "timezone" …).
    Set {
        name: Box<str>,
        local: bool,
        /// None: TO DEFAULT.
        value: Option<Box<str>>,
    },
    Reset {
        name: Box<str>,
    },
    ResetAll,
    SetTransaction {
        /// SET SESSION CHARACTERISTICS: for all later transactions.
        session: bool,
        options: BeginOptions,
    },
    SetConstraints,
    Show(Box<str>),
    DiscardAll,
    /// DISCARD PLANS, SEQUENCES or TEMP.
    Discard,
    Prepare {
        name: Box<str>,
        inner: Box<Statement>,
    },
    Execute(Box<str>),
    /// None: ALL.
    Deallocate(Option<Box<str>>),
    Declare {
        name: Box<str>,
        hold: bool,
        inner: Box<Statement>,
    },
    /// FETCH and MOVE.
    Fetch(Box<str>),
    /// None: ALL.
    CloseCursor(Option<Box<str>>),
    Listen(Box<str>),
    /// None: all channels.
    Unlisten(Option<Box<str>>),
    Notify,
    Lock {
        /// ROW EXCLUSIVE or stronger: a standby refuses it.
        mode_conflicts_with_writes: bool,
    },
    Explain {
        analyze: bool,
        inner: Box<Statement>,
    },
    Call,
    Do,
    Ddl,
    /// VACUUM and ANALYZE.
    Vacuum,
    Checkpoint,
    /// WAIT FOR LSN.
    WaitForLsn {
        /// Waits for replication, which only a standby can.
        on_standby: bool,
    },
    Other,
    /// Could not be parsed, and may change anything: settings, role, transaction, temporary tables, locks.
    Unknown,
}

impl Kind {
    /// True for COMMIT and ROLLBACK, also with AND CHAIN.
    pub fn ends_transaction(&self) -> bool {
        matches!(self, Kind::Commit { .. } | Kind::Rollback { .. })
    }

    /// True for the statements that the server plans.
    pub fn has_plan(&self) -> bool {
        matches!(self, Kind::Select | Kind::Insert | Kind::Update | Kind::Delete | Kind::Merge)
    }

    /// True for statements that never have parameters, nor a result with rows.
    pub fn has_neither_parameters_nor_rows(&self) -> bool {
        !matches!(
            self,
            Kind::Select
                | Kind::Insert
                | Kind::Update
                | Kind::Delete
                | Kind::Merge
                | Kind::Show(_)
                | Kind::Execute(_)
                | Kind::Declare { .. }
                | Kind::Fetch(_)
                | Kind::Explain { .. }
                | Kind::Call
                | Kind::Ddl
                | Kind::WaitForLsn { .. }
                | Kind::Other
                | Kind::Unknown
        )
    }
}

/// Transaction modes given to BEGIN, START TRANSACTION or SET TRANSACTION.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BeginOptions {
    /// READ ONLY or READ WRITE, if written.
    pub read_only: Option<bool>,
    /// ISOLATION LEVEL, if written.
    pub isolation: Option<Isolation>,
    /// DEFERRABLE or NOT DEFERRABLE, if written.
    pub deferrable: Option<bool>,
}

/// Transaction isolation levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are those of SQL")]
pub enum Isolation {
    ReadUncommitted,
    ReadCommitted,
    RepeatableRead,
    Serializable,
}

impl Isolation {
    /// Returns the name of the level as used by SET and SHOW.
    pub fn name(self) -> &'static str {
        match self {
            Isolation::ReadUncommitted => "read uncommitted",
            Isolation::ReadCommitted => "read committed",
            Isolation::RepeatableRead => "repeatable read",
            Isolation::Serializable => "serializable",
        }
    }

    /// Parses the name of a level as used by SET and SHOW.
    pub fn parse(text: &str) -> Option<Isolation> {
        use Isolation::{ReadCommitted, ReadUncommitted, RepeatableRead, Serializable};
        let all = [ReadUncommitted, ReadCommitted, RepeatableRead, Serializable];
        all.into_iter().find(|level| level.name().eq_ignore_ascii_case(text))
    }
}

/// True if PostgreSQL reads `text` as the boolean false.
pub fn is_false(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let begins = |word: &str, least: usize| text.len() >= least && word.starts_with(&text);
    text == "0" || begins("false", 1) || begins("no", 1) || begins("off", 2)
}

/// An action that needs a database without other sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DatabaseAction {
    Drop,
    Rename,
    /// ALTER DATABASE SET TABLESPACE.
    Move,
    /// CREATE DATABASE with this template.
    Copy,
}
