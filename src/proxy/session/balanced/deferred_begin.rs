//! Answers BEGIN without contacting a server: each node gets it together with its first statement.
//!
//! Drivers often send BEGIN and the first statement in one sync group. If BEGIN went to the primary, this
//! statement would have to follow it there, also a read that a standby can serve.

use super::Balanced;
use super::decode::Decoded;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::halt::Halt;
use crate::session::node_choice::{prefers_deferred_begin, shares_routes};
use crate::session::transaction::start_transaction;
use base::types::NodeId;
use sql::{BeginOptions, Isolation, Kind, ParsedQuery, READ_ONLY_SETTING, skip_to_command};
use state::config::PoolMode;

impl Balanced {
    /// Returns the write node if pgbalancer may answer a BEGIN now. Read-only transactions on a standby then never reach the
    /// primary.
    #[inline(never)]
    pub(super) fn may_defer_begin(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
        options: BeginOptions,
    ) -> Result<Option<NodeId>, Halt> {
        // No server may have received a part of the request.
        if self.core.requests.sync_group_node().is_some()
            || self.core.requests.is_replaying()
            || !self.can_complete_command(request)
            || (request.is_simple() && !self.wants_to_defer_query(ctx, options))
        {
            return Ok(None);
        }
        self.drain(ctx)?;
        // A nested BEGIN needs the server's warning. With `pool_mode = statement`, `finish_request` must see the BEGIN to
        // refuse it.
        let may_begin = self.core.state.transaction().is_none()
            && ctx.config.pool_mode != PoolMode::Statement
            && !self.core.state.rules(ctx, &request.query, request.text()).is_blocked()
            && !self.core.must_wait_to_begin(ctx);
        Ok(if may_begin { self.core.state.write_node(ctx) } else { None })
    }

    /// True if deferring gains something for a BEGIN in a simple query.
    fn wants_to_defer_query(&self, ctx: &mut Ctx<'_>, options: BeginOptions) -> bool {
        // Deferring saves nothing if the first statement is likely to need the primary anyway, for a catalog query or a WAL
        // position.
        let saves_work = self.core.requests.request_number() > 0
            && ctx.query_cache().is_none()
            && !ctx.routes.read_after_write.follows_tables()
            && shares_routes(ctx, &self.core.state);
        let is_plain = options == BeginOptions::default();
        // Under `max_concurrent`, the first statement may wait for a permit, and must not occupy a connection meanwhile.
        let may_queue =
            ctx.shared.rules.all().iter().any(|rule| rule.max_concurrent > 0 && !rule.only_counts);
        !ctx.routes.quirks
            && (prefers_deferred_begin(ctx, &self.core)
                || may_queue
                || (is_plain && (saves_work || self.channels.used().is_some())))
    }

    /// Opens a transaction that no server knows of yet.
    pub(super) fn defer_begin(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
        options: BeginOptions,
        write_node: NodeId,
    ) {
        let query = &request.query;
        self.core.state.note_snapshot_export(query, request.text());
        // A session cannot change its pool within a transaction, so this is the last chance.
        self.core.join_shared_pool(ctx);
        ctx.count_statement(write_node, query, self.chooser.rule());
        start_transaction(&mut self.core, ctx.shared.now, None, Some(options));
        self.core.requests.note_local_answer(ctx.shared.now);
        self.limits.start_server_limits(ctx, &self.core.state);
        ctx.update_status(self.core.state.status());
    }
}

/// Returns the command tag of BEGIN or START TRANSACTION.
pub(super) fn begin_tag(text: &[u8]) -> &'static str {
    match skip_to_command(text) {
        [b's' | b'S', ..] => "START TRANSACTION",
        _ => "BEGIN",
    }
}

/// Returns the options of a single BEGIN that its write node cannot reject.
///
/// A standby rejects READ WRITE and SERIALIZABLE. Without a primary, even the write node may be a standby.
#[inline]
pub(super) fn deferrable_begin(ctx: &mut Ctx<'_>, core: &Core, query: &ParsedQuery) -> Option<BeginOptions> {
    let Kind::Begin(mut options) = query.single()?.kind else { return None };
    if options.read_only != Some(false) && options.isolation != Some(Isolation::Serializable) {
        return Some(options);
    }
    let has_primary = ctx.view.primary.is_some() && !ctx.client.is_read_only();
    if !(has_primary && core.requests.is_all_answered() && prefers_deferred_begin(ctx, core)) {
        return None;
    }
    // lib/pq always sends READ WRITE. It changes nothing if it is the default, which PostgreSQL 14 and later report.
    if options.read_only == Some(false) && core.state.parameters().get(READ_ONLY_SETTING) == Some(b"off") {
        options.read_only = None;
    }
    Some(options)
}
