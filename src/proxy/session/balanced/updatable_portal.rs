//! Portals whose rows the client may change with `UPDATE … WHERE CURRENT OF`: they must be on the primary.

use super::Balanced;
use crate::session::client::Ctx;
use crate::session::halt::Halt;
use crate::session::prepared::Prepared;
use base::types::NodeId;
use base::wire::{frame, frontend};
use routing::route::WriteKind;
use sql::Kind;

impl Balanced {
    /// Returns the write node for such a portal, and `None` for any other one. `behind`: the messages after Bind.
    ///
    /// Such a portal has a name, reads one table, and may stop before its last row. Other portals may be on a standby.
    pub(super) fn node_for_updatable_portal(
        &mut self,
        ctx: &mut Ctx<'_>,
        portal: &[u8],
        prepared: Option<&Prepared>,
        behind: &[u8],
    ) -> Option<Result<(NodeId, WriteKind), Halt>> {
        if portal.is_empty()
            || !self.core.state.is_in_writable_transaction(&ctx.routes)
            || self.core.state.failed_on().is_some()
        {
            return None;
        }
        let query = &prepared?.query();
        if reads_all_rows(behind) {
            return None;
        }
        query.single().filter(|one| one.kind == Kind::Select && one.relations.len() == 1)?;
        let node = self.core.state.write_node(ctx)?;
        self.core.state.note_read_node(query, node, 0);
        Some(self.set_sync_group_node(ctx, Some(node)).map(|node| (node, WriteKind::No)))
    }
}

/// True if the next Execute asks for all rows.
fn reads_all_rows(messages: &[u8]) -> bool {
    frame::messages(messages).find(|(header, _)| header.kind != frontend::DESCRIBE).is_some_and(
        |(header, message)| {
            header.kind == frontend::EXECUTE
                && frontend::execute(frame::body(message)).is_ok_and(|execute| execute.max_rows == 0)
        },
    )
}
