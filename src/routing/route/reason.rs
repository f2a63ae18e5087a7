//! Reasons for routing decisions: one variant per rule, each with a short text.
//!
//! The texts appear in the log and in `PGPOOL EXPLAIN ROUTE`; they are defined only here and in `SessionRule`.

use std::borrow::Cow;
use std::iter;

use strum::{Display, EnumCount, EnumDiscriminants, EnumIter, EnumMessage, IntoEnumIterator, IntoStaticStr};

use super::SessionRule;
use base::types::NodeId;
use sql::Name;
use state::shm;

/// The rule that decided.
#[derive(Clone, Debug, Default, PartialEq, Eq, Display, EnumDiscriminants, EnumIter, EnumMessage)]
#[strum_discriminants(
    name(Rule),
    vis(),
    derive(EnumCount, EnumIter, IntoStaticStr),
    strum(serialize_all = "snake_case")
)]
pub enum Reason {
    /// A read that any node may serve.
    #[strum(to_string = "read")]
    #[default]
    Read,
    /// Nothing to execute.
    #[strum(to_string = "empty query")]
    Empty,
    /// `backend_clustering_mode = raw`.
    #[strum(to_string = "raw mode uses the main node only")]
    RawMode,
    /// `native_replication` or `snapshot_isolation`.
    #[strum(to_string = "in replication modes the session sends writes to all nodes, and reads to one")]
    ReplicationMode,
    /// Several statements in one string.
    #[strum(to_string = "several statements in one query")]
    MultiStatement,
    /// The parser did not accept it.
    #[strum(to_string = "could not be parsed, so treated as a write")]
    NotParsed,
    /// Nested too deep, or names too many objects.
    #[strum(to_string = "nested too deep, so treated as a write")]
    TooDeep,
    /// Too long to be parsed.
    #[strum(to_string = "too long to parse, so treated as a write")]
    TooLong,
    /// Not UTF-8.
    #[strum(to_string = "not UTF-8, so treated as a write")]
    NotUtf8,
    /// A command that writes, or that a standby cannot run; holds the command's name.
    #[strum(to_string = "{0} runs on the primary")]
    PrimaryCommand(&'static str),
    /// SELECT FOR UPDATE, FOR SHARE etc.
    #[strum(to_string = "locks rows")]
    RowLocks,
    /// A data-modifying CTE, or SELECT INTO.
    #[strum(to_string = "changes data inside a query")]
    Modifies,
    /// Does not begin with the first letter of a read: a leading comment, VALUES.
    #[strum(to_string = "does not begin like a read (allow_sql_comments is off)")]
    FirstLetter,
    /// BEGIN, COMMIT, SAVEPOINT …
    #[strum(to_string = "transaction control")]
    TransactionControl,
    /// SET, RESET, DISCARD: run on all nodes of the session to keep its state the same.
    #[strum(to_string = "changes the state of the session")]
    SessionState,
    /// SET to a value that a standby refuses.
    #[strum(to_string = "a standby refuses this setting")]
    StandbyRefusesSetting,
    /// WAIT FOR LSN, which only a standby can execute.
    #[strum(to_string = "waits for replication")]
    WaitsForReplication,
    /// LOCK TABLE in a mode that standbys accept.
    #[strum(to_string = "lock that a standby accepts")]
    WeakLock,
    /// EXECUTE or DEALLOCATE of a prepared statement.
    #[strum(to_string = "where it was prepared")]
    Prepared,
    /// The READ ONLY transaction has its snapshot on a standby.
    #[strum(to_string = "the snapshot of the transaction is on that node")]
    SnapshotNode,
    /// Reads the start time of a transaction that may write.
    #[strum(to_string = "reads the start time of a transaction that may write")]
    TransactionTime,
    /// Reads a system catalog.
    #[strum(to_string = "reads system catalog {0}")]
    SystemCatalog(Name),
    /// Reads a temporary table.
    #[strum(to_string = "reads temporary table {0}")]
    TempTable(Name),
    /// Reads an unlogged table.
    #[strum(to_string = "reads unlogged table {0}")]
    UnloggedTable(Name),
    /// Reads a sequence as if it were a table.
    #[strum(to_string = "reads sequence {0}")]
    Sequence(Name),
    /// Reads a view to which the inner reason applies.
    #[strum(to_string = "view {0}: {1}")]
    View(Name, Box<Reason>),
    /// Reads a table that the transaction has written (`dml_adaptive`).
    #[strum(to_string = "the transaction has written table {0}")]
    TableWritten(Name),
    /// Reads a table that some session has written recently (`dml_adaptive_global`).
    #[strum(to_string = "table {0} was written recently")]
    TableWrittenLately(Name),
    /// Some session has recently written unknown tables, or pgbalancer has just started.
    #[strum(to_string = "unknown tables were written recently, or pgbalancer has just started")]
    WrittenLately,
    /// Matches `primary_routing_query_pattern_list`.
    #[strum(to_string = "matches primary_routing_query_pattern_list")]
    PrimaryPattern,
    /// Calls a function that is not in `read_only_function_list`.
    #[strum(to_string = "function {0} is not in read_only_function_list")]
    NotReadOnlyFunction(Name),
    /// Calls a function of `write_function_list`.
    #[strum(to_string = "function {0} is in write_function_list")]
    WriteFunction(Name),
    /// Calls a volatile function.
    #[strum(to_string = "function {0} is volatile")]
    VolatileFunction(Name),
    /// Calls a function that the database does not have. It may be created at any time, and may write.
    #[strum(to_string = "function {0} is unknown, so treated as a write")]
    UnknownFunction(Name),
    /// Runs this function or view, which leaves a setting, a lock or other state of the session.
    #[strum(to_string = "{0} leaves session state")]
    LeavesState(Box<str>),
    /// Mentions a temporary relation or type of the session, perhaps in a literal.
    #[strum(to_string = "mentions a temporary table or type of the session")]
    MentionsTemp,
    /// Calls a function that may read the session's temporary tables.
    #[strum(to_string = "function {0} may read the session's temporary tables")]
    MayReadTemp(Name),
    /// Calls a function that may read the start time of a transaction that may write.
    #[strum(to_string = "function {0} may read the start time of a transaction that may write")]
    MayReadTime(Name),
    /// Calls a function with a result that depends on the node it runs on.
    #[strum(to_string = "function {0} depends on the node that it runs on")]
    NodeFunction(Name),
    /// Reads a setting that tells a standby from the primary.
    #[strum(to_string = "reads a setting that may differ on a standby")]
    RoleSetting,
    /// Calls a function that fails on every standby.
    #[strum(to_string = "function {0} fails on a standby")]
    PrimaryFunction(Name),
    /// Signals the server process with this PID, on the node that runs it.
    #[strum(to_string = "process {0} runs on that node")]
    ProcessOfNode(i32),
    /// A standby has refused this execution.
    #[strum(to_string = "a standby has refused it")]
    Refused,
    /// The session's load balance node.
    #[strum(to_string = "load balancing has chosen this node")]
    BalanceNode,
    /// The load balance node is not usable.
    #[strum(to_string = "node {0} is not usable")]
    NodeUnusable(NodeId),
    /// Replication delay of the load balance node is over the threshold.
    #[strum(to_string = "replication delay of node {0} is over the threshold")]
    DelayOver(NodeId),
    /// Replication delay of the load balance node is unknown while a threshold is set.
    #[strum(to_string = "replication delay of node {0} is not known")]
    DelayUnknown(NodeId),
    /// The load balance node lags; another standby has the lowest delay.
    #[strum(to_string = "node {0} lags, a standby with lower delay is used")]
    LowerDelay(NodeId),
    /// The load balance node is not known to have replayed the writes that the read must see (`read_after_write`).
    #[strum(to_string = "the standby has not replayed earlier writes")]
    NotReplayed,
    /// As `NotReplayed`, but the standby lacks only a notification, and no write to the tables of the read.
    #[strum(to_string = "the standby has not replayed the commit of a recent notification (NOTIFY)")]
    Notified,
    /// The read uses the time or a custom setting, in which the standby differs from the primary or has not been compared yet.
    #[strum(to_string = "the standby may differ in its clock or in a custom setting")]
    StandbyDiffers,
    /// A standby has cancelled this execution, or an earlier one that could not be repeated.
    #[strum(to_string = "a standby has cancelled it for a conflict with recovery")]
    RecoveryConflict,
    /// A rule for statements demands the primary or a standby.
    #[strum(to_string = "a rule of an operator chooses the node")]
    OperatorRoute,
    /// The schema cache is missing or outdated, or the transaction has changed the objects of the statement.
    #[strum(to_string = "its tables and functions are not known now, so treated as a write")]
    NoFacts,
    /// The application asks for the primary.
    #[strum(to_string = "has the comment NO LOAD BALANCE")]
    PrimaryHint,
    /// Only `balance_writable_transactions = off` keeps the read from load balancing.
    #[strum(to_string = "the transaction may write")]
    WritableTransaction,
    /// COPY TO STDOUT in the recommended profile.
    #[strum(to_string = "COPY TO could not be repeated if a standby cancelled it")]
    CopyTo,
    /// The read is known to take long.
    #[strum(to_string = "long reads gather on this standby")]
    LongRead,
    /// The standby lacks a write, and the read is long or must not use the primary.
    #[strum(to_string = "waits for the standby to catch up")]
    CatchUp,
    /// The nodes that a rule for statements demands are down, or lag more than it accepts.
    #[strum(to_string = "no node of its rule is usable and recent enough")]
    NoRuleNode,
    /// Reads data that the WAL does not cover, so that no position proves a standby to be current.
    #[strum(to_string = "may read foreign data through {0}")]
    ForeignData(Box<str>),
    /// A rule for all reads of the session. Must be the last variant: these rules are numbered from here on.
    #[strum(to_string = "{0}")]
    Session(SessionRule),
}

/// Rule number 0, for statements that must follow an open sync group, cursor or failed transaction.
const CONTINUATION: &str = "continuation";

const _: () = assert!(Rule::COUNT + SessionRule::COUNT <= shm::RULES);

/// Returns the number and name of each rule, for statistics; see [`Reason::rule_number`].
pub fn numbered_rules() -> impl Iterator<Item = (usize, &'static str)> {
    let of_statements = Rule::iter().take_while(|rule| *rule != Rule::Session).map(Rule::into);
    iter::once(CONTINUATION)
        .chain(of_statements)
        .chain(SessionRule::iter().map(SessionRule::into))
        .enumerate()
}

/// Returns the text of the rule with this number. `…` stands for the name of a table, function or node.
pub fn describe_rule(number: usize) -> String {
    let mut reasons = Reason::iter().chain(SessionRule::iter().map(Reason::Session));
    match reasons.find(|reason| usize::from(reason.rule_number()) == number) {
        None => "follows earlier statements of its transaction, batch or cursor".to_owned(),
        Some(Reason::Session(rule)) => rule.to_string(),
        Some(reason) => {
            reason.get_serializations().concat().replace("{0}", "…").replace("{1}", "needs the primary")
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
            Reason::NotReadOnlyFunction(_)
            | Reason::WriteFunction(_)
            | Reason::VolatileFunction(_)
            | Reason::UnknownFunction(_) => "writing functions are used",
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

    /// Returns the reason with this number, which a session has recorded when it chose the node for a load-balanced read.
    /// `drawn` is its load balance node. Returns `None` if no rule has overruled load balancing.
    pub fn of_node_choice(number: u8, drawn: NodeId) -> Option<Reason> {
        match Reason::iter().find(|reason| reason.rule_number() == number)? {
            Reason::Read | Reason::BalanceNode => None,
            Reason::NodeUnusable(_) => Some(Reason::NodeUnusable(drawn)),
            Reason::DelayOver(_) => Some(Reason::DelayOver(drawn)),
            Reason::DelayUnknown(_) => Some(Reason::DelayUnknown(drawn)),
            Reason::LowerDelay(_) => Some(Reason::LowerDelay(drawn)),
            reason => Some(reason),
        }
    }

    /// Returns the name of the rule: the variant in snake case.
    pub fn rule(&self) -> &'static str {
        match self {
            Reason::Session(rule) => rule.into(),
            _ => Rule::from(self).into(),
        }
    }

    /// Returns the number of the rule; 0 is for statements that no rule decides about.
    #[inline]
    pub fn rule_number(&self) -> u8 {
        let among_session_rules = if let Reason::Session(rule) = self { *rule as u8 } else { 0 };
        Rule::from(self) as u8 + 1 + among_session_rules
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rule_has_a_text_without_its_names() {
        assert_eq!(
            describe_rule(Reason::TempTable(Name::default()).rule_number().into()),
            "reads temporary table …"
        );
        let texts: std::collections::BTreeSet<_> =
            numbered_rules().map(|(number, _)| describe_rule(number)).collect();
        assert_eq!(texts.iter().filter(|text| !text.contains('{')).count(), numbered_rules().count());
    }

    #[test]
    fn number_of_a_rule_leads_to_its_name() {
        let of_sessions = SessionRule::iter().map(Reason::Session);
        for reason in of_sessions.chain([Reason::Read, Reason::NotReplayed]) {
            let number = usize::from(reason.rule_number());
            assert_eq!(numbered_rules().nth(number), Some((number, reason.rule())));
        }
    }
}
