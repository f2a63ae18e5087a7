//! Classifies requests: which nodes get the messages, and whether in an internal transaction. Pure.

use super::flow::TargetNodes;
use base::wire::backend::TxStatus;
use sql::{Isolation, Kind, ParsedQuery, Statement};

/// How to process a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Classification {
    /// Send the messages to these nodes.
    Execute { targets: TargetNodes, in_internal_transaction: bool },
    /// Send the messages to these nodes, unless the catalog shows that the statements only read.
    ExecuteUnlessRead { targets: TargetNodes, in_internal_transaction: bool },
    /// Reject the request, because it cannot be replicated.
    Reject(&'static str),
}

const END_NOT_ALONE: &str = "a transaction cannot be ended among other statements of one message while statements are \
                      replicated: send COMMIT or ROLLBACK by itself";
const BEGIN_NOT_FIRST: &str = "a transaction cannot be begun behind other statements of one message while statements are \
                            replicated: send BEGIN first";
const SERIALIZABLE: &str =
    "SERIALIZABLE is not supported while statements are replicated: each node would find other conflicts";
const TWO_PHASE_COMMIT: &str = "prepared transactions are not supported while statements are replicated";
const BEGIN_NOT_ALONE: &str = "a transaction cannot be begun together with statements that need its snapshot while \
                            backend_clustering_mode is snapshot_isolation: send BEGIN by itself";

/// Returns an error for queries that begin a transaction and also need its snapshot. With snapshot_isolation,
/// all nodes must take the snapshot together, which is impossible between the statements of one message.
pub(super) fn check_begin_with_snapshot(queries: &[&ParsedQuery]) -> Option<&'static str> {
    let begins = |one: &Statement| matches!(one.kind, Kind::Begin(_));
    let begins_transaction = queries.iter().flat_map(|query| &query.statements).any(begins);
    (begins_transaction && queries.iter().any(|query| takes_snapshot(query))).then_some(BEGIN_NOT_ALONE)
}

/// True if a server would take the transaction's snapshot for this query, or show whether it exists.
pub(super) fn takes_snapshot(query: &ParsedQuery) -> bool {
    let takes = |one: &Statement| {
        let takes_none = matches!(
            one.kind,
            Kind::Begin(_)
                | Kind::Commit { .. }
                | Kind::Rollback { .. }
                | Kind::Set { .. }
                | Kind::Reset { .. }
                | Kind::ResetAll
                | Kind::SetTransaction { .. }
                | Kind::SetConstraints
                | Kind::DiscardAll
                | Kind::Listen(_)
                | Kind::Unlisten(_)
                | Kind::Notify
                | Kind::Lock { .. }
        );
        !takes_none
    };
    !query.is_parsed() || query.statements.iter().any(takes)
}

/// True if other sessions may see a change after commit. `facts`: a query that goes to all nodes.
pub(super) fn may_change(query: &ParsedQuery) -> bool {
    let changes = |one: &Statement| {
        !matches!(
            one.kind,
            Kind::Savepoint(_)
                | Kind::Release(_)
                | Kind::RollbackTo(_)
                | Kind::Fetch(_)
                | Kind::CloseCursor(_)
                | Kind::Deallocate(_)
                | Kind::Prepare { .. }
                | Kind::Show(_)
        )
    };
    !query.is_parsed() || (takes_snapshot(query) && query.statements.iter().any(changes))
}

/// True if the text could not be parsed and may write values that differ by node.
pub(super) fn may_write_unknown_values(query: &ParsedQuery) -> bool {
    !query.is_parsed() && query.statements.iter().any(|one| matches!(one.kind, Kind::Other | Kind::Unknown))
}

/// Classifies the queries of a request in a session with this transaction status. `keeps`: the request
/// changes session state, such as prepared statements.
pub(super) fn classify(
    status: TxStatus,
    queries: &[&ParsedQuery],
    changes_session_state: bool,
) -> Classification {
    let statements: Vec<&Statement> = queries.iter().flat_map(|query| &query.statements).collect();
    let any = |is: fn(&Kind) -> bool| statements.iter().any(|statement| is(&statement.kind));
    if any(|kind| matches!(kind, Kind::PrepareTransaction | Kind::CommitPrepared | Kind::RollbackPrepared)) {
        return Classification::Reject(TWO_PHASE_COMMIT);
    }
    if any(is_serializable) {
        return Classification::Reject(SERIALIZABLE);
    }
    if any(Kind::ends_transaction) {
        return match statements.as_slice() {
            [end] => classify_transaction_end(status, &end.kind),
            _ => Classification::Reject(END_NOT_ALONE),
        };
    }
    let on_one_node = Classification::Execute { targets: TargetNodes::One, in_internal_transaction: false };
    let on_all_nodes = Classification::Execute { targets: TargetNodes::All, in_internal_transaction: false };
    let begins = any(|kind| matches!(kind, Kind::Begin(_)));
    match status {
        TxStatus::Failed if any(|kind| matches!(kind, Kind::RollbackTo(_))) => on_all_nodes,
        // The server rejects the statement.
        TxStatus::Failed => on_one_node,
        _ if matches!(
            statements.as_slice(),
            [Statement { kind: Kind::Explain { analyze: false, .. }, .. }]
        ) && !changes_session_state =>
        {
            on_one_node
        }
        TxStatus::Idle if begins => match statements.first().map(|first| &first.kind) {
            Some(Kind::Begin(_)) => on_all_nodes,
            _ => Classification::Reject(BEGIN_NOT_FIRST),
        },
        TxStatus::Idle | TxStatus::InTransaction => {
            let in_internal_transaction = status == TxStatus::Idle;
            let is_read =
                |kind: &Kind| matches!(kind, Kind::Select | Kind::Show(_) | Kind::CopyTo { to_client: true });
            let may_read = queries.iter().all(|query| query.is_parsed())
                && statements.iter().all(|one| is_read(&one.kind));
            if may_read && !changes_session_state {
                Classification::ExecuteUnlessRead { targets: TargetNodes::All, in_internal_transaction }
            } else {
                Classification::Execute { targets: TargetNodes::All, in_internal_transaction }
            }
        }
    }
}

/// True for SERIALIZABLE. Such a transaction may fail at COMMIT on a single node, after the others have
/// committed.
fn is_serializable(kind: &Kind) -> bool {
    match kind {
        Kind::Begin(options) | Kind::SetTransaction { options, .. } => {
            options.isolation == Some(Isolation::Serializable)
        }
        Kind::Set { name, value: Some(value), .. } => {
            matches!(&**name, "transaction_isolation" | "default_transaction_isolation")
                && Isolation::parse(value) == Some(Isolation::Serializable)
        }
        _ => false,
    }
}

fn classify_transaction_end(status: TxStatus, kind: &Kind) -> Classification {
    let text = match (status, kind) {
        // No transaction is open; the server sends the warning.
        (TxStatus::Idle, _) => {
            return Classification::Execute { targets: TargetNodes::One, in_internal_transaction: false };
        }
        (TxStatus::InTransaction, Kind::Commit { chain: false }) => "COMMIT",
        (TxStatus::InTransaction, Kind::Commit { chain: true }) => "COMMIT AND CHAIN",
        (_, Kind::Commit { chain: true } | Kind::Rollback { chain: true }) => "ROLLBACK AND CHAIN",
        _ => "ROLLBACK",
    };
    Classification::Execute { targets: TargetNodes::EndTransaction(text), in_internal_transaction: false }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sql::parse_query;

    #[test]
    fn statements_are_classified() {
        use TxStatus::{Failed, Idle, InTransaction as Open};
        let go =
            |targets, in_internal_transaction| Classification::Execute { targets, in_internal_transaction };
        let read = |in_internal_transaction| Classification::ExecuteUnlessRead {
            targets: TargetNodes::All,
            in_internal_transaction,
        };
        for (status, text, expected) in [
            (Idle, "INSERT INTO t VALUES (1)", go(TargetNodes::All, true)),
            (Open, "INSERT INTO t VALUES (1)", go(TargetNodes::All, false)),
            (Failed, "INSERT INTO t VALUES (1)", go(TargetNodes::One, false)),
            (Idle, "SELECT 1", read(true)),
            (Open, "SELECT 1; SELECT 2", read(false)),
            (Idle, "", read(true)),
            (Idle, "EXPLAIN DELETE FROM t", go(TargetNodes::One, false)),
            (Idle, "not SQL", go(TargetNodes::All, true)),
            (Idle, "SELECT 1; DELETE FROM t", go(TargetNodes::All, true)),
            (Idle, "BEGIN", go(TargetNodes::All, false)),
            (Idle, "BEGIN; DELETE FROM t", go(TargetNodes::All, false)),
            (Idle, "DELETE FROM t; BEGIN", Classification::Reject(BEGIN_NOT_FIRST)),
            (Idle, "BEGIN; DELETE FROM t; COMMIT", Classification::Reject(END_NOT_ALONE)),
            (Idle, "COMMIT", go(TargetNodes::One, false)),
            (Open, "COMMIT", go(TargetNodes::EndTransaction("COMMIT"), false)),
            (Open, "COMMIT AND CHAIN", go(TargetNodes::EndTransaction("COMMIT AND CHAIN"), false)),
            (Failed, "COMMIT", go(TargetNodes::EndTransaction("ROLLBACK"), false)),
            (Failed, "COMMIT AND CHAIN", go(TargetNodes::EndTransaction("ROLLBACK AND CHAIN"), false)),
            (Open, "ROLLBACK", go(TargetNodes::EndTransaction("ROLLBACK"), false)),
            (Failed, "ROLLBACK TO a", go(TargetNodes::All, false)),
            (Open, "PREPARE TRANSACTION 'a'", Classification::Reject(TWO_PHASE_COMMIT)),
            (Idle, "BEGIN ISOLATION LEVEL SERIALIZABLE", Classification::Reject(SERIALIZABLE)),
            (
                Idle,
                "SET default_transaction_isolation TO 'serializable'",
                Classification::Reject(SERIALIZABLE),
            ),
        ] {
            assert_eq!(classify(status, &[&parse_query(text)], false), expected, "{status:?} {text}");
        }
        assert_eq!(classify(Idle, &[&parse_query("SELECT 1")], true), go(TargetNodes::All, true));
    }

    #[test]
    fn snapshot_needs_and_visible_changes_are_detected() {
        for (text, snapshot, change) in [
            ("BEGIN; SET TRANSACTION READ ONLY", false, false),
            ("SET a TO 1; LOCK TABLE t", false, false),
            ("", false, false),
            ("SHOW transaction_isolation", true, false),
            ("SAVEPOINT a", true, false),
            ("LOCK TABLE t; DELETE FROM t", true, true),
            ("SELECT f()", true, true),
            ("FETCH c", true, false),
            ("not SQL", true, true),
        ] {
            let query = parse_query(text);
            assert_eq!((takes_snapshot(&query), may_change(&query)), (snapshot, change), "{text}");
        }
        let refused = |text| check_begin_with_snapshot(&[&parse_query(text)]).is_some();
        assert_eq!(
            ["BEGIN", "BEGIN; SET a TO 1", "BEGIN; SELECT 1", "SELECT 1"].map(refused),
            [false, false, true, false]
        );
    }
}
