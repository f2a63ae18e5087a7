//! Answers certain requests without asking a server, because they cannot fail. That saves a round trip and often a connection.
//!
//! For example, a framework may send `SET NAMES`, `BEGIN`, `COMMIT` and `DEALLOCATE s` around the one query that
//! matters. Such a request is answered here only if the session knows everything on which a server's answer would
//! depend. In case of any doubt, it goes to a server.
//!
//! [`PredictableAnswer::find`] decides, and [`PredictableAnswer::send`] changes the session and sends the answer. To
//! add a kind of answer, add a variant and handle it in these two. Answers whose content only a server can provide are
//! repeated from memory (`remembered.rs`).

mod remembered;

use std::rc::Rc;

use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::RequestOutcome;
use crate::session::decode::{Decoded, Protocol};
use crate::session::halt::{Halt, Step};
use crate::session::prepared::{Imitation, Prepared};
use crate::session::settings::track_deferred_setting;
use crate::session::transaction::{end_transaction, prefers_deferred_begin};
use base::wire::backend::TxStatus;
use base::wire::{frame, frontend};
use remembered::{find_description, find_setting, reported_value};
use sql::{Kind, MAX_IDENTIFIER, skip_to_command};

pub(super) use remembered::AnswerRecorder;

/// The answer to a request that cannot fail.
pub(super) enum PredictableAnswer {
    /// COMMIT or ROLLBACK of a transaction that has reached no server.
    End { commits: bool },
    /// SET or RESET, with the ParameterStatus message for the new value if servers report this setting.
    Set(Rc<[u8]>),
    /// SHOW, with its RowDescription and DataRow.
    Show(Rc<[u8]>),
    /// DEALLOCATE of this statement. Server connections on which it has been prepared close it before their next statement.
    Deallocate(Rc<Prepared>),
    /// `Parse Describe Sync` of this statement, with the answer to the Describe.
    Description(Rc<Prepared>, Rc<[u8]>),
}

impl PredictableAnswer {
    /// Returns the answer to a request if it is known without a server. The session does not change before `send`.
    ///
    /// COMMIT and ROLLBACK qualify only if pgbalancer has also answered the BEGIN, and no statement has reached a server since.
    #[inline(never)]
    pub(super) fn find(ctx: &mut Ctx<'_>, core: &mut Core, request: &Decoded<'_>) -> Option<Self> {
        let kind = &request.query.single()?.kind;
        let state = &core.state;
        // An operator's rule may block, limit or count the statement, which happens on the path to a server.
        if (kind.ends_transaction() && !has_unused_transaction(core))
            || !knows_servers(ctx, core)
            || state.rules(ctx, &request.query, request.text()).in_force().next().is_some()
        {
            return None;
        }
        if let Protocol::Described { .. } = request.protocol {
            return find_description(ctx, core, request);
        }

        // With the extended protocol, the Sync must follow at once, because a later error in the sync group would undo the
        // command. And a transaction must not stay open, because the command's portal would then outlive the Sync.
        let is_whole = request
            .execution()
            .is_none_or(|it| it.has_sync && (state.transaction().is_none() || kind.ends_transaction()));
        if !is_whole || !can_complete_command(core, request) {
            return None;
        }
        match kind {
            Kind::Commit { chain: false } => Some(Self::End { commits: true }),
            Kind::Rollback { chain: false } => Some(Self::End { commits: false }),
            // As the first statement of a transaction, DEALLOCATE takes the snapshot, so a server must run it. A long or
            // non-ASCII name is left to the server, too, which may truncate or convert it.
            Kind::Deallocate(Some(name))
                if !state.awaits_snapshot() && name.is_ascii() && name.len() < MAX_IDENTIFIER =>
            {
                find_closable(core, name.as_bytes()).cloned().map(Self::Deallocate)
            }
            _ => find_setting(ctx, core, request, kind),
        }
    }

    /// Changes the session as a server would have, and sends the answer. Returns the number of input bytes consumed.
    pub(super) fn send(self, ctx: &mut Ctx<'_>, core: &mut Core, request: &Decoded<'_>) -> Step {
        match self {
            Self::End { commits } => {
                end_transaction(ctx, core, None, commits, false);
                core.state.publish_own_changes(ctx, RequestOutcome::Idle, true);
                core.state.close_portals();
                count_command(ctx, core, request, commits);
                complete_command(ctx, core, request, if commits { "COMMIT" } else { "ROLLBACK" }, &[])
            }
            Self::Set(known) => {
                let has_changed = track_deferred_setting(
                    ctx,
                    &mut core.state,
                    &request.query,
                    request.text(),
                    reported_value(&known),
                );
                count_command(ctx, core, request, true);
                let is_reset = matches!(skip_to_command(request.text()), [b'r' | b'R', ..]);
                let tag = if is_reset { "RESET" } else { "SET" };
                complete_command(ctx, core, request, tag, if has_changed { &known } else { &[] })
            }
            Self::Show(rows) => {
                count_command(ctx, core, request, true);
                ctx.send(&rows);
                complete_command(ctx, core, request, "SHOW", &[])
            }
            Self::Deallocate(prepared) => {
                Imitation::new(ctx, core).drop_statement(prepared.name());
                count_command(ctx, core, request, true);
                complete_command(ctx, core, request, "DEALLOCATE", &[])
            }
            Self::Description(prepared, description) => {
                ctx.client.log_further_messages(&ctx.config, request.messages);
                Imitation::new(ctx, core).described_parse(prepared, &description).send();
                Ok(request.messages.len())
            }
        }
    }

    /// Answers a Close message if the session can drop its statement without a server, and returns whether it has done so.
    /// `message` is `None` while it has not been received completely.
    pub(super) fn answer_close(
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        message: Option<&[u8]>,
    ) -> Result<bool, Halt> {
        if !knows_servers(ctx, core) {
            return Ok(false);
        }
        let target = frontend::close(frame::body(message.ok_or(Halt::Incomplete)?))?;
        let is_closable = target.kind == frontend::STATEMENT && find_closable(core, target.name).is_some();
        if is_closable {
            Imitation::new(ctx, core).close(target).send();
        }
        Ok(is_closable)
    }
}

/// True if the session knows everything on which a server's answer could depend. No request may be outstanding, no function may
/// have left state that only the server knows, and a server must be available, since the client would otherwise have to wait or get
/// an error.
///
/// The session must also be one whose BEGIN we may answer ourselves, and must share its connections with other sessions. During a
/// pause or a switchover, and with the query cache, nothing is answered here.
fn knows_servers(ctx: &Ctx<'_>, core: &Core) -> bool {
    let Core { state, requests, servers } = core;
    // The server restarts `idle_in_transaction_session_timeout` only if it gets the statement. If we answered instead, it could end
    // a session that is not idle.
    let is_timed = core.has_open_transaction() && state.gucs().transaction_limits()[0].get().is_some();
    prefers_deferred_begin(ctx, core)
        && servers.has_shared_pool()
        && requests.is_all_answered()
        && !requests.is_replaying()
        && state.status() != TxStatus::Failed
        && state.is_default_state(ctx)
        && !state.history(&ctx.routes).unknown_setting
        && state.write_node(ctx).is_some()
        && !core.must_wait_to_begin(ctx)
        && ctx.query_cache().is_none()
        && !is_timed
}

/// True in a transaction whose BEGIN pgbalancer has answered, and of which no server has seen anything yet.
fn has_unused_transaction(core: &Core) -> bool {
    core.state.transaction().is_some_and(|tx| tx.write_node().is_none() && tx.last_read_node().is_none())
        && !core.has_open_transaction()
}

/// Returns the named statement if the session can drop it without a server. That excludes a command that pgbalancer implements
/// itself, such as `SHOW POOL_NODES`, and a statement that only one node has.
fn find_closable<'a>(core: &'a Core, name: &[u8]) -> Option<&'a Rc<Prepared>> {
    core.state.prepared().statements().get(name).filter(|it| !name.is_empty() && it.can_be_copied(true))
}

/// Does the bookkeeping for a command that was answered without a server. The statistics count it for the write node, which is
/// normally the primary. If no transaction is open afterwards, they also count a transaction: as committed if `commits` is true,
/// and otherwise as aborted. The session's idle time starts again.
///
/// Sessions with the same settings share their connections, and form a *shared pool*. So after a SET or RESET outside of a
/// transaction, the session moves to the pool for its new settings.
fn count_command(ctx: &mut Ctx<'_>, core: &mut Core, request: &Decoded<'_>, commits: bool) {
    let status = core.state.status();
    if let Some(node) = core.state.write_node(ctx) {
        // The last argument tells why a SELECT went to the primary, and is ignored for these commands.
        ctx.count_statement(node, &request.query, 0);
        if status == TxStatus::Idle {
            ctx.count_transaction(node, commits);
        }
    }
    core.requests.note_local_answer(ctx.shared.now);
    core.join_shared_pool(ctx);
    ctx.set_last_statement(request.text());
    ctx.update_status(status);
}

/// True if [`complete_command`] can answer the request: it is a simple query, or an execution through the unnamed portal whose
/// messages no server would reject, for example because of a duplicate statement name or surplus parameters.
pub(super) fn can_complete_command(core: &Core, request: &Decoded<'_>) -> bool {
    let Some(execution) = request.execution() else { return request.is_simple() };
    let prepared = core.state.prepared();
    let name = execution.statement;
    let is_taken = execution.parse.is_some()
        && !name.is_empty()
        && (prepared.statements().contains(name) || prepared.is_closing(&core.requests, name));
    !is_taken
        && execution.portal.is_empty()
        && frontend::bind(execution.bind).is_ok_and(|bind| bind.parameter_count == 0)
}

/// Sends the replies with which a server would have completed a command that no server gets: CommandComplete with `tag`, and the
/// ParameterStatus messages in `reports`. The caller must have checked [`can_complete_command`].
///
/// The request is a simple query, or an *execution*: the messages `[Parse] Bind [Describe] Execute` of the extended protocol.
/// [`Imitation`] builds the reply to each message, and changes the session as that message would have.
///
/// Returns the number of input bytes consumed. The Sync after an execution stays in the input, and is answered as the next message.
pub(super) fn complete_command(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    request: &Decoded<'_>,
    tag: &str,
    reports: &[u8],
) -> Step {
    ctx.log_statement(request.text());
    let mut server = Imitation::new(ctx, core);
    let Some(execution) = request.execution() else {
        server.query(tag, reports);
        server.send();
        return Ok(request.messages.len());
    };
    server.execution(&request.query, execution, tag)?;
    server.add(reports).send();
    let length = execution.length_without_sync();
    ctx.client.log_further_messages(&ctx.config, request.messages.get(..length).unwrap_or_default());
    Ok(length)
}
