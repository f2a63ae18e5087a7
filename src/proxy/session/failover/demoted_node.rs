//! Holds back writes for a while after the only node has become a standby.
//!
//! Reads run there at once (`cluster/probe/only_standbys.rs`). But the change may be half of a failover behind one address, which
//! will soon lead to the new primary. So for `failover_wait_timeout`, a write waits for that. Afterwards the standby rejects it.
//! Nothing waits once the former primary itself streams from its successor, because the change is complete then.
//!
//! A transaction that has begun on the standby cannot follow to a primary, and its first read does not tell whether it will write.
//! It waits if its session has written before. Other sessions may have come to read, and must not stall.

use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::servers::wait_for;
use crate::session::core::state::LastCommit;
use crate::session::halt::{ClusterChange, Halt};
use routing::route::WriteKind;
use sql::{Isolation, Kind, ParsedQuery, Statement};

/// True if there are only standbys, but the loss of the primary is so recent that writes wait for a new one.
pub(super) fn is_demotion_recent(ctx: &Ctx<'_>) -> bool {
    ctx.view.has_only_standbys
        && !ctx.client.is_read_only()
        && ctx.shared.segment.nodes.primary_lost_at()
            > ctx.shared.micros_before(ctx.config.failover_wait_timeout)
        && !ctx.view.main.is_some_and(|node| ctx.shared.segment.nodes.get(node).probe.has_rejoined)
}

/// Lets a statement wait if it needs the primary that may still come.
#[cold]
pub(crate) fn await_primary_after_demotion(
    ctx: &mut Ctx<'_>,
    core: &Core,
    query: &ParsedQuery,
    write: WriteKind,
) -> Result<(), Halt> {
    let is_bound = core.requests.sync_group_node().is_some()
        || core.state.transaction().is_some_and(|tx| tx.write_node().or(tx.failed_on()).is_some());
    if is_demotion_recent(ctx) && !is_bound && needs_primary(core, query, write) && ctx.can_keep_waiting() {
        return Err(wait_for(ctx, &core.requests, ClusterChange::Primary));
    }
    Ok(())
}

fn needs_primary(core: &Core, query: &ParsedQuery, write: WriteKind) -> bool {
    let has_written = core.state.writes().last_commit() != LastCommit::None;
    let writes = write >= WriteKind::NamedTables;
    if let Some(tx) = core.state.transaction() {
        return !tx.is_read_only() && (writes || has_written);
    }
    let needs_it = |statement: &Statement| match statement.kind {
        // A standby rejects SERIALIZABLE.
        Kind::Begin(options) if options.isolation == Some(Isolation::Serializable) => true,
        Kind::Begin(options) => options.read_only.map_or(has_written, |read_only| !read_only),
        // Many functions only count as writes. If one does write, the standby rejects it, and `read_only_error.rs` lets it wait.
        Kind::Select => false,
        _ => writes,
    };
    query.statements.iter().any(needs_it)
}
