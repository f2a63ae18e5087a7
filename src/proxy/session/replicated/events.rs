//! Connects a replicated session to the loop.

use super::snapshot::SnapshotIsolation;
use super::{Replicated, RequestEnd};
use crate::pool::{Failure, InternalQuery};
use crate::session::cache::on_fetched;
use crate::session::catalog::{CatalogAnswer, on_catalog_result, query_catalog};
use crate::session::client::{Client, Ctx, Stage, memory_exceeded};
use crate::session::commands::on_command_done;
use crate::session::core::Core;
use crate::session::core::servers::{LostConnection, end_internal_query};
use crate::session::halt::{ErrorReply, Halt, Step, WaitFor};
use crate::session::handler::{Handler, SessionEvent};
use crate::session::limits::{IGNORED_CANCEL, Overdue};
use base::types::{NodeId, PoolSlot};
use base::wire::frontend;
use base::wire::{frame, sqlstate};
use routing::route::InfoQuery;
use state::config::ClusteringMode;

impl Replicated {
    /// Takes over from the login.
    pub(crate) fn start(ctx: &mut Ctx<'_>, core: Core) -> Replicated {
        let snapshot_isolation =
            SnapshotIsolation::new(ctx.config.backend_clustering_mode == ClusteringMode::SnapshotIsolation);
        let mut session = Replicated { core, snapshot_isolation, ..Replicated::default() };
        session.limits.load_timeouts(ctx);
        let node = session.chooser.choose_session_node(ctx, &session.core.servers);
        ctx.start_session(Stage::Sql, session.core.servers.links().len(), node);
        session
    }

    /// Prepares for new input of the client.
    pub(crate) fn before_input(&mut self, ctx: &mut Ctx<'_>) {
        self.limits.start_time_limits(ctx, &self.core.requests, self.status);
    }

    /// Handles the message at the start of `rest`.
    #[inline(never)]
    pub(crate) fn on_message(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> Step {
        if ctx.client.is_streaming() {
            return Ok(self.receive_rest_of_message(ctx, rest));
        }
        if self.core.servers.is_backlogged(ctx) {
            return Err(WaitFor::Output.into());
        }
        // Whole messages are buffered up to a limit of their own.
        if ctx.exceeds_memory_limit(self.portals.memory()) {
            return Err(memory_exceeded(ctx));
        }
        let header = frame::header(rest)?.ok_or(Halt::Incomplete)?;
        let used = self.dispatch_message(ctx, header, rest)?;
        if used < header.length {
            ctx.client.skip_or_stream(header, rest, None);
        }
        self.on_consumed(ctx);
        Ok(used)
    }

    fn on_consumed(&self, ctx: &mut Ctx<'_>) {
        // A script or a request that waits outlives its message, and still needs its parser jobs and its place in the queue.
        let is_unfinished = self.is_script_waiting() || self.core.servers.is_queued();
        let has_waited = if is_unfinished { ctx.client.end_cluster_wait() } else { ctx.client.end_message() };
        if has_waited {
            ctx.hide_wait(self.status);
        }
    }

    /// If a message has stopped because it needs an internal query, sends that query and returns the wait for it.
    pub(super) fn send_pending_query(&mut self, ctx: &mut Ctx<'_>, halt: Halt) -> Halt {
        match halt {
            Halt::QueryFirst(info_query) => query_catalog(ctx, &mut self.core, *info_query),
            other => other,
        }
    }

    pub(super) fn internal_query_done(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        slot: PoolSlot,
        purpose: InternalQuery,
    ) {
        match end_internal_query(ctx, slot, purpose) {
            Err(error) => self.drop_node(ctx, node, &error, false),
            Ok(error) if purpose == InternalQuery::CatalogQuery => {
                match on_catalog_result(ctx, &mut self.core, slot, error.as_deref()) {
                    Some(CatalogAnswer::Columns(table, columns, epoch)) => {
                        self.cache_columns(&table, epoch, &columns)
                    }
                    Some(CatalogAnswer::Value(InfoQuery::Settings(_), value, _)) => {
                        self.cache.on_settings(ctx, &self.core.state, &value)
                    }
                    _ => {}
                }
            }
            Ok(_) => {}
        }
    }

    /// Answers the waiting statement of a script, or the waiting message, with an error.
    pub(crate) fn reject_waiting_message(&mut self, ctx: &mut Ctx<'_>, error: ErrorReply) {
        if self.is_script_waiting() {
            self.reject_script(ctx, error);
        } else if self.request.is_none()
            && !ctx.client.is_streaming()
            && let Some((kind, _)) = ctx.client.drop_waiting_message()
        {
            if ctx.client.end_message() {
                ctx.hide_wait(self.status);
            }
            let end = match kind {
                frontend::QUERY | frontend::FUNCTION_CALL => RequestEnd::Query,
                frontend::SYNC => RequestEnd::Sync,
                _ => RequestEnd::Flush,
            };
            self.reject_replicated(ctx, end, error);
        }
        ctx.client.wake();
    }

    /// True if the session is limited, and not idle outside a transaction.
    pub(crate) fn may_exceed_limit(&self, client: &Client) -> bool {
        self.limits.is_limited() && !(self.is_idle() && client.input().is_empty())
    }

    pub(crate) fn on_event(&mut self, ctx: &mut Ctx<'_>, event: SessionEvent) {
        match event {
            SessionEvent::Reload => {
                self.chooser.load_redirect_preference(ctx);
                self.limits.load_timeouts(ctx);
            }
            SessionEvent::CancelledByOperator => self.core.requests.note_own_cancel(&ctx.routes),
            SessionEvent::CancelBegun => self.core.requests.begin_cancel(),
            SessionEvent::CancelDone => {
                self.limits.on_statement_cancelled(ctx, &mut self.core.requests, self.status)
            }
            SessionEvent::Fetched(name, value) => on_fetched(ctx, &name, value),
            SessionEvent::CommandDone(number, result) => on_command_done(ctx, number, result),
            SessionEvent::TimeLimit => {
                match self.limits.enforce(ctx, &mut self.core, self.status) {
                    Some(Overdue::WaitingMessage(error)) => self.reject_waiting_message(ctx, error),
                    Some(Overdue::HungServers(nodes)) => {
                        for node in nodes {
                            self.drop_node(ctx, node, IGNORED_CANCEL, true);
                        }
                    }
                    Some(Overdue::Session(code, text)) => ctx.fatal(code, text),
                    // The next statement of a script begins without a message of the client.
                    None if self.script.is_some() => self.limits.schedule_check(ctx.shared),
                    None => {}
                }
            }
            SessionEvent::StillQueued => {
                if let Err(error) = self.core.check_connection_wait(ctx, self.limits.wait_timeout()) {
                    self.reject_waiting_message(ctx, error);
                }
            }
            SessionEvent::Resumed => ctx.client.wake(),
        }
    }

    fn drop_unused_nodes(&mut self, ctx: &mut Ctx<'_>) {
        while let Some(lost) = self.core.close_unused_node(ctx) {
            self.on_server_lost(ctx, lost);
        }
    }
}

impl Handler for Replicated {
    fn core(&self) -> &Core {
        &self.core
    }

    fn core_mut(&mut self) -> &mut Core {
        &mut self.core
    }

    fn on_server_data(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot, bytes: &[u8]) {
        let Some(node) = self.core.servers.sender(ctx, slot).map(|link| link.node()) else { return };
        self.on_replica_data(ctx, node, slot, bytes);
        self.core.servers.pause_server_if_backlogged(ctx, node, slot);
        if self.core.servers.links().iter().any(|link| link.is_detached()) {
            self.drop_unused_nodes(ctx);
        }
        if ctx.client.is_blocked() {
            ctx.client.wake();
        }
    }

    fn on_server_failed(&mut self, ctx: &mut Ctx<'_>, node: NodeId, failure: &Failure) {
        if self.on_lost_node_checked(ctx, node, failure) {
            ctx.client.wake();
        } else if let Some(error) = self.core.on_connect_failure(ctx, node, failure) {
            self.reject_waiting_message(ctx, error);
        }
    }

    fn on_server_lost(&mut self, ctx: &mut Ctx<'_>, lost: LostConnection) {
        self.drop_unsent(lost.node());
        self.cache.stop_recording();
        self.cache.mark_writes_uncertain(ctx);
        if self.core.servers.remove_lost(ctx, &lost).is_some() {
            self.on_replica_lost(ctx, lost.node(), &lost);
            ctx.client.wake();
        }
    }

    fn on_cluster_changed(&mut self, ctx: &mut Ctx<'_>) {
        match self.find_new_node(&ctx.view) {
            Some(node) => ctx.fatal(
                sqlstate::ADMIN_SHUTDOWN,
                &format!("backend {node} was attached, but lacks the state of this session: reconnect"),
            ),
            None => self.drop_unused_nodes(ctx),
        }
    }

    fn end(&mut self, ctx: &mut Ctx<'_>) {
        if !self.core.requests.is_all_answered() {
            self.cache.mark_writes_uncertain(ctx);
        }
        self.commit_on_main_node(ctx);
        ctx.shared.snapshot_lock.release(ctx.client.slot());
        self.core.release_all(ctx);
    }
}
