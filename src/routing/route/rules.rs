//! Routing rules by kind of statement; `read_rules` has the additional rules for reads.
//!
//! The order is pgpool-II's: first the text as a whole, then the kind of statement, then session and cluster.

use super::input::RoutingInput;
use super::{
    ClusterView, Decision, Effects, Mode, Reason, Route, RouteConfig, SessionRule, SessionView, Target,
    WriteKind,
};
use sql::{BeginOptions, Isolation, Kind, ParseOutcome, ParsedQuery, Statement, is_false};

/// Returns the target of the statement or statements in `text`.
///
/// `cluster` only tells whether there are several nodes to balance between; [`super::node_for_read`] chooses
/// the node for [`Target::LoadBalanceNode`].
pub fn decide(
    query: &ParsedQuery,
    text: &[u8],
    session: &SessionView<'_>,
    cluster: &ClusterView,
    config: &RouteConfig,
    effects: &Effects,
) -> Decision {
    if let Some(reason) = mode_reason(config.mode) {
        return route_to(Target::Primary, reason, WriteKind::AnyTable);
    }
    let input = RoutingInput::new(text, session, cluster, config, effects);
    let unparsed = match query.parse {
        ParseOutcome::Ok => None,
        // Any node can answer an empty query.
        ParseOutcome::Empty => {
            return route_unless_bound(&input, Target::LoadBalanceNode, Reason::Empty, WriteKind::No);
        }
        ParseOutcome::Failed => Some(Reason::NotParsed),
        ParseOutcome::TooDeep => Some(Reason::TooDeep),
        ParseOutcome::TooLong => Some(Reason::TooLong),
        ParseOutcome::NotUtf8 => Some(Reason::NotUtf8),
    };
    // An unparsed text may do anything, so it counts as a write to all tables.
    if let Some(reason) = unparsed {
        return route_to(Target::Primary, reason, WriteKind::AnyTable);
    }
    let is_read =
        |kind: &Kind| matches!(kind, Kind::Select | Kind::CopyTo { .. } | Kind::Show(_) | Kind::Execute(_));
    // A read that a standby has refused is repeated on the primary. The exception is a read of tables in a
    // transaction with its snapshot on that standby: the primary would show other data.
    if input.is_refused()
        && let Some(statement) = query.single().filter(|statement| is_read(&statement.kind))
        && (statement.relations.is_empty() || !input.follows_snapshot())
    {
        return route_to(Target::Primary, Reason::Refused, input.write_kind(statement));
    }
    // `pg_cancel_backend()` and `pg_terminate_backend()` work only on the server that runs the process.
    if let Some(statement) = query.single() {
        for &pid in &statement.signaled.pids {
            let Some(node) = (input.session().node_of_process)(pid) else { continue };
            // The statement may also write, for example to record its signal. A standby refuses that.
            let write = if Some(node) == cluster.default_node() {
                input.write_kind(statement)
            } else {
                WriteKind::No
            };
            return route_to(Target::Node(node), Reason::ProcessOfNode(pid), write);
        }
    }

    match query.statements.as_slice() {
        [statement] => route_statement(statement, &input),
        // A query with several statements is not split. It runs on the primary, unless it only reads and needs the
        // snapshot on a standby.
        several
            if input.follows_snapshot()
                && several.iter().all(|one| is_read(&one.kind) && !input.needs_primary(one)) =>
        {
            route_to(Target::LoadBalanceNode, Reason::SnapshotNode, WriteKind::No)
        }
        several => {
            let write = several.iter().map(|statement| input.write_kind(statement)).max().unwrap_or_default();
            route_to(Target::Primary, Reason::MultiStatement, write)
        }
    }
}

/// Returns the reason if the clustering mode never load balances here.
fn mode_reason(mode: Mode) -> Option<Reason> {
    match mode {
        Mode::Raw => Some(Reason::RawMode),
        Mode::NativeReplication | Mode::SnapshotIsolation => Some(Reason::ReplicationMode),
        Mode::StreamingReplication | Mode::LogicalReplication | Mode::Slony => None,
    }
}

pub(super) fn route_to(target: Target, reason: Reason, write: WriteKind) -> Decision {
    Decision::Route(Route::new(target, reason, write))
}

fn route_statement(statement: &Statement, input: &RoutingInput<'_>) -> Decision {
    match &statement.kind {
        Kind::Select | Kind::CopyTo { to_client: true } | Kind::Show(_) => input.route_read(statement),
        Kind::Execute(name) | Kind::Deallocate(Some(name)) => {
            route_to(Target::Prepared(name.clone()), Reason::Prepared, WriteKind::No)
        }
        kind => route_non_read(kind, input, input.write_kind(statement)),
    }
}

fn route_non_read(kind: &Kind, input: &RoutingInput<'_>, write: WriteKind) -> Decision {
    match kind {
        // Cursors and EXPLAIN usually run on the primary. Here they must see the snapshot of the transaction.
        Kind::Declare { hold: false, inner, .. }
            if input.follows_snapshot() && !input.needs_primary(inner) =>
        {
            route_to(Target::LoadBalanceNode, Reason::SnapshotNode, WriteKind::No)
        }
        Kind::Fetch(_) | Kind::CloseCursor(Some(_)) | Kind::Explain { .. } if input.follows_snapshot() => {
            route_to(Target::LoadBalanceNode, Reason::SnapshotNode, WriteKind::No)
        }
        Kind::Begin(_) | Kind::Commit { .. } | Kind::Rollback { .. } => {
            route_to_all_nodes(input, Reason::TransactionControl, write)
        }
        Kind::Savepoint(_) | Kind::Release(_) | Kind::RollbackTo(_) => {
            route_to_all_nodes(input, Reason::TransactionControl, write)
        }
        Kind::Set { name, value, .. } if standby_refuses(name, value.as_deref()) => {
            route_to(Target::Primary, Reason::StandbyRefusesSetting, write)
        }
        Kind::SetTransaction { options, .. } if standby_refuses_options(options) => {
            route_to(Target::Primary, Reason::StandbyRefusesSetting, write)
        }
        Kind::Set { .. } | Kind::SetTransaction { .. } | Kind::Reset { .. } | Kind::ResetAll => {
            route_to_all_nodes(input, Reason::SessionState, write)
        }
        Kind::DiscardAll | Kind::Discard | Kind::Deallocate(None) => {
            route_to_all_nodes(input, Reason::SessionState, write)
        }
        Kind::Lock { mode_conflicts_with_writes: false } => {
            route_to_all_nodes(input, Reason::WeakLock, write)
        }
        Kind::WaitForLsn { on_standby: true } if !input.session().history.tx_primary_only => {
            route_to(Target::Standby, Reason::WaitsForReplication, write)
        }
        kind => route_to(Target::Primary, Reason::PrimaryCommand(command(kind)), write),
    }
}

/// Routes to all nodes of the session; pgpool-II calls this BOTH.
fn route_to_all_nodes(input: &RoutingInput<'_>, reason: Reason, write: WriteKind) -> Decision {
    route_unless_bound(input, Target::AllSessionNodes, reason, write)
}

/// Routes to this target, unless the session uses only the primary.
fn route_unless_bound(
    input: &RoutingInput<'_>,
    target: Target,
    reason: Reason,
    write: WriteKind,
) -> Decision {
    if !input.config.load_balance {
        route_to(Target::Primary, Reason::Session(SessionRule::LoadBalanceOff), write)
    } else if input.session().history.tx_primary_only {
        route_to(Target::Primary, Reason::Session(SessionRule::TransactionOnPrimary), write)
    } else {
        route_to(target, reason, write)
    }
}

/// Returns what a statement other than a read writes, without looking at functions and triggers.
///
/// As in pgpool-II only a few kinds do not count as a write; SAVEPOINT and SET LOCAL do.
pub(super) fn command_write_kind(statement: &Statement) -> WriteKind {
    match &statement.kind {
        Kind::Begin(_) | Kind::Commit { .. } | Kind::Rollback { .. } | Kind::RollbackTo(_) => WriteKind::No,
        Kind::SetTransaction { options, .. } if options.read_only == Some(true) => WriteKind::No,
        // Only EXECUTE runs the statement.
        Kind::WaitForLsn { .. } | Kind::Prepare { .. } => WriteKind::No,
        Kind::Unknown | Kind::Do | Kind::Call | Kind::Other | Kind::CommitPrepared => WriteKind::AnyTable,
        // CREATE FUNCTION, ALTER TYPE …: names no table and may affect any.
        Kind::Ddl if statement.written.is_empty() => WriteKind::AnyTable,
        Kind::Insert | Kind::Update | Kind::Delete | Kind::Merge | Kind::Truncate | Kind::CopyFrom => {
            WriteKind::NamedTables
        }
        // FETCH executes the query that DECLARE has only planned.
        Kind::Ddl | Kind::Fetch(_) | Kind::CopyTo { .. } | Kind::Select => WriteKind::NamedTables,
        _ => WriteKind::SessionState,
    }
}

/// True if a standby refuses the setting.
///
/// A standby is always read only and never serializable, and a snapshot exists only on one node.
fn standby_refuses(name: &str, value: Option<&str>) -> bool {
    match name {
        "transaction_read_only" => value.is_some_and(is_false),
        "transaction_isolation" | "default_transaction_isolation" => {
            value.and_then(Isolation::parse) == Some(Isolation::Serializable)
        }
        "transaction_snapshot" => true,
        _ => false,
    }
}

fn standby_refuses_options(options: &BeginOptions) -> bool {
    options.read_only == Some(false) || options.isolation == Some(Isolation::Serializable)
}

fn command(kind: &Kind) -> &'static str {
    match kind {
        Kind::Insert => "INSERT",
        Kind::Update => "UPDATE",
        Kind::Delete => "DELETE",
        Kind::Merge => "MERGE",
        Kind::Truncate => "TRUNCATE",
        Kind::CopyFrom => "COPY FROM",
        Kind::CopyTo { .. } => "COPY to a file",
        Kind::PrepareTransaction => "PREPARE TRANSACTION",
        Kind::CommitPrepared => "COMMIT PREPARED",
        Kind::RollbackPrepared => "ROLLBACK PREPARED",
        Kind::SetConstraints => "SET CONSTRAINTS",
        Kind::Declare { .. } => "DECLARE",
        Kind::Fetch(_) => "FETCH",
        Kind::CloseCursor(_) => "CLOSE",
        Kind::Listen(_) => "LISTEN",
        Kind::Unlisten(_) => "UNLISTEN",
        Kind::Notify => "NOTIFY",
        Kind::Lock { .. } => "LOCK",
        Kind::Prepare { .. } => "PREPARE",
        Kind::Explain { .. } => "EXPLAIN",
        Kind::Call => "CALL",
        Kind::Do => "DO",
        Kind::Ddl => "DDL",
        Kind::Vacuum => "VACUUM",
        Kind::Checkpoint => "CHECKPOINT",
        Kind::WaitForLsn { .. } => "WAIT FOR",
        _ => "this command",
    }
}
