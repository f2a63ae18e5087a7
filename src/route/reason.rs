//! Reasons for routing decisions: one variant per rule, each with a short text.
//!
//! The texts appear in the log and in `PGPOOL EXPLAIN ROUTE`; they are defined only here.
#![forbid(unsafe_code)]

use std::borrow::Cow;
use std::{fmt, iter};

use strum::{EnumCount, EnumDiscriminants, EnumIter, IntoEnumIterator, IntoStaticStr};

use crate::shm;
use crate::sql::Name;
use crate::types::NodeId;

/// The rule that decided.
#[derive(Clone, Debug, PartialEq, Eq, EnumDiscriminants)]
#[strum_discriminants(
    name(Rule),
    vis(),
    derive(EnumCount, EnumIter, IntoStaticStr),
    strum(serialize_all = "snake_case")
)]
pub enum Reason {
    /// A read that any node may serve.
    Read,
    /// Nothing to execute.
    Empty,
    /// `backend_clustering_mode = raw`.
    RawMode,
    /// `native_replication` or `snapshot_isolation`.
    ReplicationMode,
    /// `load_balance_mode = off`.
    LoadBalanceOff,
    /// No node but the primary is usable.
    OnlyNode,
    /// Several statements in one string.
    MultiStatement,
    /// The parser did not accept it.
    NotParsed,
    /// Nested too deep, or names too many objects.
    TooDeep,
    /// Too long to be parsed.
    TooLong,
    /// Not UTF-8.
    NotUtf8,
    /// A command that writes, or that a standby cannot run; holds the command's name.
    PrimaryCommand(&'static str),
    /// SELECT FOR UPDATE, FOR SHARE etc.
    RowLocks,
    /// A data-modifying CTE, or SELECT INTO.
    Modifies,
    /// Does not begin with the first letter of a read: a leading comment, VALUES.
    FirstLetter,
    /// BEGIN, COMMIT, SAVEPOINT …
    TransactionControl,
    /// SET, RESET, DISCARD: run on all nodes of the session to keep its state the same.
    SessionState,
    /// SET to a value that a standby refuses.
    StandbyRefusesSetting,
    /// WAIT FOR LSN, which only a standby can execute.
    WaitsForReplication,
    /// LOCK TABLE in a mode that standbys accept.
    WeakLock,
    /// EXECUTE or DEALLOCATE of a prepared statement.
    Prepared,
    /// The transaction has failed.
    TransactionFailed,
    /// The transaction is open on the primary only.
    TransactionOnPrimary,
    /// The transaction is SERIALIZABLE.
    Serializable,
    /// The transaction is REPEATABLE READ and may write: reads and writes need the same snapshot.
    WritableSnapshot,
    /// The READ ONLY transaction has its snapshot on a standby.
    SnapshotNode,
    /// `set_config` with a value that only the server knows.
    UnknownSetting,
    /// Reads the start time of a transaction that may write.
    TransactionTime,
    /// The transaction has written.
    TransactionWrote,
    /// An earlier transaction of the session has written (`trans_transaction`).
    EarlierTransactionWrote,
    /// The session has written (`always`).
    SessionWrote,
    /// Reads a system catalog.
    SystemCatalog(Name),
    /// Reads a temporary table.
    TempTable(Name),
    /// Reads an unlogged table.
    UnloggedTable(Name),
    /// Reads a sequence as if it were a table.
    Sequence(Name),
    /// Reads a view to which the inner reason applies.
    View(Name, Box<Reason>),
    /// Reads a table that the transaction has written (`dml_adaptive`).
    TableWritten(Name),
    /// Reads a table that some session has written recently (`dml_adaptive_global`).
    TableWrittenLately(Name),
    /// Some session has recently written unknown tables, or pgbalancer has just started.
    WrittenLately,
    /// Matches `primary_routing_query_pattern_list`.
    PrimaryPattern,
    /// Calls a function that is not in `read_only_function_list`.
    NotReadOnlyFunction(Name),
    /// Calls a function of `write_function_list`.
    WriteFunction(Name),
    /// Calls a volatile function.
    VolatileFunction(Name),
    /// Mentions a temporary relation or type of the session, perhaps in a literal.
    MentionsTemp,
    /// Calls a function that may read the session's temporary tables.
    MayReadTemp(Name),
    /// Calls a function that may read the start time of a transaction that may write.
    MayReadTime(Name),
    /// Calls a function with a result that depends on the node it runs on.
    NodeFunction(Name),
    /// Reads a setting that tells a standby from the primary.
    RoleSetting,
    /// Calls a function that fails on every standby.
    PrimaryFunction(Name),
    /// Signals the server process with this PID, on the node that runs it.
    ProcessOfNode(i32),
    /// A standby has refused the statement before.
    Refused,
    /// The session's load balance node.
    BalanceNode,
    /// The load balance node is not usable.
    NodeUnusable(NodeId),
    /// Replication delay of the load balance node is over the threshold.
    DelayOver(NodeId),
    /// Replication delay of the load balance node is unknown while a threshold is set.
    DelayUnknown(NodeId),
    /// The load balance node lags; another standby has the lowest delay.
    LowerDelay(NodeId),
    /// The load balance node has not replayed the writes that the read must see (`read_after_write`).
    NotReplayed,
}

/// Rule number 0, for statements that must follow an open batch, cursor or failed transaction.
const CONTINUATION: &str = "continuation";

const _: () = assert!(Rule::COUNT < shm::RULES);

/// Returns the number and name of each rule, for statistics; see [`Reason::rule_number`].
pub fn numbered_rules() -> impl Iterator<Item = (usize, &'static str)> {
    iter::once(CONTINUATION).chain(Rule::iter().map(Rule::into)).enumerate()
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::PrimaryCommand(command) => write!(f, "{command} runs on the primary"),
            Reason::SystemCatalog(name) => write!(f, "reads system catalog {name}"),
            Reason::TempTable(name) => write!(f, "reads temporary table {name}"),
            Reason::UnloggedTable(name) => write!(f, "reads unlogged table {name}"),
            Reason::TableWritten(name) => write!(f, "the transaction has written table {name}"),
            Reason::TableWrittenLately(name) => write!(f, "table {name} was written recently"),
            Reason::Sequence(name) => write!(f, "reads sequence {name}"),
            Reason::View(name, reason) => write!(f, "view {name}: {reason}"),
            Reason::NotReadOnlyFunction(name) => {
                write!(f, "function {name} is not in read_only_function_list")
            }
            Reason::WriteFunction(name) => write!(f, "function {name} is in write_function_list"),
            Reason::VolatileFunction(name) => write!(f, "function {name} is volatile"),
            Reason::MayReadTemp(name) => write!(f, "function {name} may read the session's temporary tables"),
            Reason::MayReadTime(name) => {
                write!(f, "function {name} may read the start time of a transaction that may write")
            }
            Reason::NodeFunction(name) => write!(f, "function {name} depends on the node that it runs on"),
            Reason::PrimaryFunction(name) => write!(f, "function {name} fails on a standby"),
            Reason::ProcessOfNode(pid) => write!(f, "process {pid} runs on that node"),
            Reason::NodeUnusable(id) => write!(f, "node {id} is not usable"),
            Reason::DelayOver(id) => write!(f, "replication delay of node {id} is over the threshold"),
            Reason::DelayUnknown(id) => write!(f, "replication delay of node {id} is not known"),
            Reason::LowerDelay(id) => write!(f, "node {id} lags, a standby with lower delay is used"),
            fixed => f.write_str(fixed.text()),
        }
    }
}

impl Reason {
    /// Returns pgpool-II's log text if this reason prevents load balancing; operators search logs for it.
    ///
    /// The texts are those of 4.3; the one about recently written tables is of 4.7.
    pub fn pgpool_log_text(&self) -> Option<Cow<'static, str>> {
        Some(Cow::Borrowed(match self {
            Reason::SystemCatalog(_) => "systems catalogs are used",
            Reason::TempTable(_) | Reason::MentionsTemp | Reason::MayReadTemp(_) => {
                "temporary tables are used"
            }
            Reason::UnloggedTable(_) => "unlogged tables are used",
            Reason::NotReadOnlyFunction(_) | Reason::WriteFunction(_) | Reason::VolatileFunction(_) => {
                "writing functions are used"
            }
            Reason::WrittenLately => "of track table mutation cold start",
            Reason::DelayOver(_) | Reason::DelayUnknown(_) | Reason::LowerDelay(_) => {
                "of too much replication delay"
            }
            Reason::TableWritten(name) | Reason::TableWrittenLately(name) => {
                return Some(Cow::Owned(format!("table \"{name}\" was recently written")));
            }
            Reason::View(_, reason) => return reason.pgpool_log_text(),
            Reason::NodeUnusable(_) => return Some(Cow::Owned(self.to_string())),
            _ => return None,
        }))
    }

    /// Returns the name of the rule: the variant in snake case.
    pub fn rule(&self) -> &'static str {
        Rule::from(self).into()
    }

    /// Returns the number of the rule; 0 is for statements that no rule decides about.
    #[inline]
    pub fn rule_number(&self) -> u8 {
        Rule::from(self) as u8 + 1
    }

    fn text(&self) -> &'static str {
        match self {
            Reason::Read => "read",
            Reason::Empty => "empty query",
            Reason::RawMode => "raw mode uses the main node only",
            Reason::ReplicationMode => {
                "in replication modes the session sends writes to all nodes, and reads to one"
            }
            Reason::LoadBalanceOff => "load_balance_mode is off",
            Reason::OnlyNode => "no other node is usable",
            Reason::MultiStatement => "several statements in one query",
            Reason::NotParsed => "could not be parsed, so treated as a write",
            Reason::TooDeep => "nested too deep, so treated as a write",
            Reason::TooLong => "too long to parse, so treated as a write",
            Reason::NotUtf8 => "not UTF-8, so treated as a write",
            Reason::RowLocks => "locks rows",
            Reason::Modifies => "changes data inside a query",
            Reason::FirstLetter => "does not begin like a read (allow_sql_comments is off)",
            Reason::TransactionControl => "transaction control",
            Reason::SessionState => "changes the state of the session",
            Reason::StandbyRefusesSetting => "a standby refuses this setting",
            Reason::WaitsForReplication => "waits for replication",
            Reason::WeakLock => "lock that a standby accepts",
            Reason::Prepared => "where it was prepared",
            Reason::TransactionFailed => "the transaction has failed",
            Reason::TransactionOnPrimary => "the transaction is open on the primary only",
            Reason::Serializable => "the transaction is serializable",
            Reason::WritableSnapshot => "the transaction keeps one snapshot and may need the primary",
            Reason::SnapshotNode => "the snapshot of the transaction is on that node",
            Reason::UnknownSetting => "a setting has a value that only the primary knows",
            Reason::TransactionTime => "reads the start time of a transaction that may write",
            Reason::TransactionWrote => "the transaction has written",
            Reason::EarlierTransactionWrote => "an earlier transaction of the session has written",
            Reason::SessionWrote => "the session has written",
            Reason::WrittenLately => "unknown tables were written recently, or pgbalancer has just started",
            Reason::MentionsTemp => "mentions a temporary table or type of the session",
            Reason::RoleSetting => "reads a setting that may differ on a standby",
            Reason::PrimaryPattern => "matches primary_routing_query_pattern_list",
            Reason::Refused => "a standby has refused it before",
            Reason::BalanceNode => "the session's load balance node",
            Reason::NotReplayed => "the load balance node has not replayed earlier writes",
            // Variants with a name or a node are formatted by `Display`.
            _ => "",
        }
    }
}
