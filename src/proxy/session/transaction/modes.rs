//! Changes of the isolation level, READ ONLY and DEFERRABLE of the open transaction: by SET TRANSACTION, by their
//! settings, or by a second BEGIN, which PostgreSQL applies with a warning.
//!
//! PostgreSQL accepts most changes only before the first query. Since the transaction may have read on
//! another node than the one that gets the statement, that node must know of the query.

use super::end_on_other_nodes;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::halt::WaitFor;
use base::types::NodeId;
use sql::{BeginOptions, Isolation, Kind, ParsedQuery, is_false};

/// Takes a snapshot and returns no row.
const SNAPSHOT_SQL: &[u8] = b"SELECT WHERE false";
/// The only mode that can be set at any time.
const READ_ONLY: BeginOptions = BeginOptions { read_only: Some(true), isolation: None, deferrable: None };

/// Applies the modes that a successful statement has set.
pub(crate) fn note_transaction_modes(ctx: &mut Ctx<'_>, core: &mut Core, node: NodeId, kind: &Kind) {
    let Some(modes) = changed_modes(kind) else { return };
    if let Some(tx) = core.state.transaction_mut()
        && tx.set_modes(modes)
// After a read, the statement can only have repeated the modes, and the snapshot must stay.
&& tx.last_read_node().is_none()
    {
        // Other nodes have read nothing yet: they join again with the new modes.
        end_on_other_nodes(ctx, core, node, false, false);
    }
}

/// Lets a node that is about to get SET TRANSACTION know that the transaction has read elsewhere.
pub(crate) fn report_earlier_reads(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    node: NodeId,
    query: &ParsedQuery,
) -> Result<(), WaitFor> {
    let must_report =
        core.state.transaction().is_some_and(|tx| tx.failed_on().is_none() && tx.has_read_elsewhere(node))
            && query.statements.iter().any(|statement| must_precede_queries(&statement.kind));
    if !must_report || ctx.client.message().has_reported_reads {
        return Ok(());
    }
    // The error of an earlier message would be mistaken for the report's error. After it, the server skips the statement.
    if core.requests.sync_group_node() == Some(node) && !core.await_sync_group_answers(ctx, node)? {
        return Ok(());
    }
    core.servers.send_own(ctx, node, |backend, out| backend.put_begin(out, SNAPSHOT_SQL));
    ctx.client.message_mut().has_reported_reads = true;
    Ok(())
}

/// True if PostgreSQL may reject the statement after the first query of the transaction.
fn must_precede_queries(kind: &Kind) -> bool {
    matches!(kind, Kind::Set { name, .. } if &**name == "transaction_snapshot")
        || changed_modes(kind).is_some_and(|modes| modes != READ_ONLY)
}

/// Returns the modes that a statement sets for the open transaction.
fn changed_modes(kind: &Kind) -> Option<BeginOptions> {
    let (name, value) = match kind {
        Kind::SetTransaction { session: false, options } => return Some(*options),
        Kind::Begin(options) if *options != BeginOptions::default() => return Some(*options),
        Kind::Set { name, value, .. } => (&**name, value.as_deref()),
        Kind::Reset { name } => (&**name, None),
        _ => return None,
    };
    // Before PostgreSQL 16, a reset leads to the built-in default.
    let isolation = value.map_or(Some(Isolation::ReadCommitted), Isolation::parse);
    let is_on = value.is_some_and(|value| !is_false(value));
    let none = BeginOptions::default();
    match name {
        "transaction_isolation" => Some(BeginOptions { isolation, ..none }),
        "transaction_read_only" => Some(BeginOptions { read_only: Some(is_on), ..none }),
        "transaction_deferrable" => Some(BeginOptions { deferrable: Some(is_on), ..none }),
        _ => None,
    }
}
