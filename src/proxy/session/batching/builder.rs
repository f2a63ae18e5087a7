//! Builds the messages of a read batch, while the waiting sessions add their reads one after the other.
//!
//! A *read batch* consists of short reads of several sessions that all wait for a connection. They are sent together on one
//! connection, so that they share a round trip and a transaction (`batching/mod.rs`).
//!
//! A batch has one of two shapes. Simple queries are joined with semicolons into one Query message. Everything else becomes a
//! series of Bind and Execute messages with one Sync at the end. That includes simple queries if the first one is prepared
//! automatically (`proxy/session/auto_prepare`).
//!
//! Automatic preparation runs a prepared statement, the *substitute*, in the place of a frequent read, to save the planning. A
//! connection *keeps* such statements for all sessions that use it.

use std::num::NonZeroU64;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use super::BatchedStatement;
use crate::pool::{ServerConn, is_shared_name};
use crate::session::auto_prepare::{
    Destination, Form, HeldRead, Read, Substitute, unprepared_reason_of_text,
};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::decode::{Decoded, Protocol};
use crate::session::node_choice::{Messages, NodeChooser};
use crate::session::prepared::{
    CUSTOM_PLANS, PlanScope, Prepared, StatementCopy, find_copy, put_with_shared_name, scope_of_bind,
};
use crate::session::worker_state::discard_measurement;
use base::types::{NodeId, PoolSlot};
use base::wire::single_execution::SingleExecution;
use base::wire::{frame, frontend};
use routing::statement::route_cache::RouteEntry;
use sql::ParsedQuery;
use state::config::Timeout;
use state::shm::{SessionStatus, Unprepared};

/// With a shorter statement timeout than this, a read in a batch is not prepared automatically. A slow batch is given up only
/// after a fixed time, and the original text must still be able to finish after that.
const MIN_TIME_LIMIT: Duration = Duration::from_secs(1);

/// The messages of a batch that has not been sent yet.
pub(crate) struct BatchBuilder {
    number: u64,
    pool_slot: PoolSlot,
    node: NodeId,
    /// The batch group of the first read, and whether that read is a simple query. All other reads must match both. A batch group
    /// is a number that is equal for statements that may be sent together.
    group: Option<(NonZeroU64, bool)>,
    out: Vec<u8>,
    /// Position of the last Parse message in `out`.
    last_parse: Range<usize>,
    /// Number of reads that use that Parse.
    parse_uses: u8,
    /// For this batch, the connection has already dropped the kept statements that a change of the catalog has outdated.
    is_renewed: bool,
}

impl BatchBuilder {
    pub(super) fn new(number: u64, pool_slot: PoolSlot, node: NodeId) -> BatchBuilder {
        BatchBuilder {
            number,
            pool_slot,
            node,
            group: None,
            out: Vec::new(),
            last_parse: 0..0,
            parse_uses: 0,
            is_renewed: false,
        }
    }

    pub(super) fn pool_slot(&self) -> PoolSlot {
        self.pool_slot
    }

    /// True if a session that has offered its read may still join. It made the offer when it began to wait. Since then, it may
    /// have left the queue, or a pause may have begun. The connection must also have the session's `application_name` already.
    pub(crate) fn accepts_session(&self, ctx: &Ctx<'_>, core: &Core) -> bool {
        core.servers.is_queued()
            && core.requests.is_all_answered()
            && !core.must_wait_to_begin(ctx)
            && core.state.transaction().is_none()
            && ctx.pool.peek(self.pool_slot).is_some_and(|it| {
                !core.state.settings().lacks_application_name(ctx.client.application_name(), it)
            })
    }

    /// Copies the waiting request of a session into the batch, or returns `None` if it must run alone. The request stays in the
    /// session's input either way.
    pub(crate) fn add(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &mut Core,
        chooser: &mut NodeChooser,
        query_timeout: Timeout,
        request: Decoded<'_>,
    ) -> Option<BatchedStatement> {
        let query = &request.query;
        let text = request.text();
        let is_first = self.group.is_none();
        let messages = match &request.protocol {
            // A simple query must drop the session's unnamed statement, which a batch does not do.
            Protocol::Simple(_) if !core.state.prepared().statements().contains(b"") => Messages::Simple,
            Protocol::Known(execution, _)
                if execution.has_sync && execution.portal.is_empty() && !execution.describes_statement =>
            {
                Messages::SingleExecution
            }
            _ => return None,
        };

        // Route the read again, because the cluster or the catalog may have changed while it was waiting.
        let entry = chooser.admit_read(ctx, core, self.pool_slot, query, text, messages)?;
        self.admit(&entry, request.is_simple())?;

        let destination =
            Destination::new(ctx.pool.held(self.pool_slot), self.pool_slot, &core.state, query_timeout);
        let read = if let Protocol::Known(execution, prepared) = &request.protocol {
            let messages = request.input.get(..execution.length_without_sync())?;
            let (form, substitute) =
                self.add_execution(ctx, core, destination, prepared, execution, messages)?;
            HeldRead::new(entry, Some(Rc::clone(prepared)), form, substitute)
        } else {
            let substitute = self.add_substitute(ctx, core, destination, query, Read::of_query(text));
            self.add_simple(text, substitute.is_some());
            HeldRead::new(entry, None, Form::Simple, substitute)
        };

        // A batch occupies one server process, so load balancing measures it as one statement.
        let mut measurement = None;
        if is_first {
            let class = ctx.shared.class(query, text);
            measurement = ctx.client.begin_measurement(ctx.shared, self.node, class);
        }
        ctx.client.note_choice(None);
        core.servers.enter_batch(ctx, self.number);
        ctx.set_status(SessionStatus::ExecuteCommand);
        ctx.client.count_wait(ctx.shared.now);
        Some(BatchedStatement {
            session: ctx.client.slot(),
            number: self.number,
            length: request.messages.len(),
            query: request.query,
            read,
            pid: ctx.pool.held(self.pool_slot).pid,
            measurement,
        })
    }

    /// Undoes `add` for the only read of a batch that will not be sent. Its session continues to wait for a connection.
    pub(crate) fn take_back(&self, ctx: &mut Ctx<'_>, core: &mut Core, member: &BatchedStatement) {
        // The connection has recorded our Parse and Close messages as if they had been sent. Forget the new statement, and
        // schedule the Close messages again.
        let connection = ctx.pool.held(self.pool_slot);
        member.read.give_up(Some(connection), None);
        let closes = frame::messages(&self.out).take_while(|(header, _)| header.kind == frontend::CLOSE);
        for target in closes.filter_map(|(_, message)| frontend::close(frame::body(message)).ok()) {
            connection.statements_to_close.insert(target.name.into());
        }
        if let Some(measurement) = member.measurement {
            discard_measurement(ctx.shared, measurement);
        }
        core.servers.leave_unsent_batch();
    }

    /// Ends the batch after its last read, and returns the bytes to send. A Query message gets its terminator and its length, which
    /// was unknown until now. Any other batch gets its only Sync. Either way, the server answers with a single ReadyForQuery.
    pub(super) fn finish_messages(mut self) -> Vec<u8> {
        if self.is_one_text() {
            self.out.push(0);
            let length = u32::try_from(self.out.len() - 1).unwrap_or(u32::MAX);
            if let Some(place) = self.out.get_mut(1..5) {
                place.copy_from_slice(&length.to_be_bytes());
            }
        } else {
            frontend::put_sync(&mut self.out);
        }
        self.out
    }

    /// Returns `None` if a read differs from the first one in its protocol or its batch group. Reads of one group name the same
    /// tables, so none of them waits for a lock that only another one needs.
    fn admit(&mut self, entry: &RouteEntry, is_simple: bool) -> Option<()> {
        let group = entry.batch_group().ok()?;
        (*self.group.get_or_insert((group, is_simple)) == (group, is_simple)).then_some(())
    }

    /// Adds a request of the extended protocol. `messages` are all of its messages but the Sync. Returns the `Form`, which tells
    /// what replies the client expects, and the substitute if one runs. Returns `None` if the read must run alone.
    fn add_execution(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        destination: Destination,
        prepared: &Prepared,
        execution: &SingleExecution<'_>,
        messages: &[u8],
    ) -> Option<(Form, Option<Substitute>)> {
        let scope = scope_of_bind(ctx, core, prepared, Some(execution.bind));
        if scope == PlanScope::Execution || execution.row_limit > 0 {
            // This read needs a statement of its own, so it must not reuse the Parse of the previous one.
            self.last_parse = 0..0;
        }

        // A client's named statement can run only if it has been prepared on this connection, too. If that copy is missing, the
        // read runs alone, which creates the copy.
        let connection = ctx.pool.held(self.pool_slot);
        let copy = match scope {
            PlanScope::Shared => find_copy(core, connection, prepared, execution.bind_parameters()),
            // We do not know the columns of this statement, so we could not check the answer of a substitute against them.
            PlanScope::Parse if !execution.statement.is_empty() && prepared.types().is_none() => {
                StatementCopy::own(connection, prepared)
            }
            _ => return self.add_unnamed(ctx, core, destination, prepared, execution, messages),
        };
        if !copy.exists() {
            return None;
        }
        match copy.shared_id() {
            Some(id) => put_with_shared_name(id, execution, messages, &mut self.out),
            None => self.out.extend_from_slice(messages),
        }
        ctx.client.note_unprepared(None);
        Some((Form::Named, None))
    }

    /// Adds an execution that runs in its automatically prepared form, or else as the unnamed statement. `messages` are all of
    /// its messages but the Sync.
    fn add_unnamed(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        destination: Destination,
        prepared: &Prepared,
        execution: &SingleExecution<'_>,
        messages: &[u8],
    ) -> Option<(Form, Option<Substitute>)> {
        let (form, read) = Read::of_execution(&core.state, prepared, execution)?;
        let behind_bind = messages
            .get(execution.parse.map_or(0, <[u8]>::len) + frame::HEADER_LENGTH + execution.bind.len()..)?;
        let substitute = self.add_substitute(ctx, core, destination, prepared.query(), read);
        if substitute.is_none() {
            self.add_parse(read.text(), read.types());
            frontend::put_bind_raw(&mut self.out, b"", execution.bind_parameters());
        }
        if form == (Form::ParsedEarlier { describes: false }) {
            // `Form::response` compares the columns with those that the client knows, and then removes this description again.
            frontend::put_describe(&mut self.out, frontend::PORTAL, b"");
        }
        self.out.extend_from_slice(behind_bind);
        Some((form, substitute))
    }

    /// Adds the automatically prepared form of a read, up to its Bind. Returns `None`, and notes the reason, if the original text
    /// must run.
    fn add_substitute(
        &mut self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        destination: Destination,
        query: &ParsedQuery,
        read: Read<'_>,
    ) -> Option<Substitute> {
        let is_hurried = destination.time_limit() < MIN_TIME_LIMIT;
        let reason = unprepared_reason_of_text(ctx, core, query, read.text())
            .or(is_hurried.then_some(Unprepared::Unbounded));
        // If nothing else speaks against it, the reason is that the batch has begun as one Query message, to which we cannot add a
        // Bind. The note has no effect if the read is prepared below.
        ctx.client.note_unprepared(reason.or(Some(Unprepared::Pipeline)));
        if reason.is_some() || self.is_one_text() {
            return None;
        }
        if !std::mem::replace(&mut self.is_renewed, true) {
            ctx.renew_kept_statements();
            self.add_closes(ctx.pool.held(self.pool_slot));
        }
        let entry = Rc::clone(ctx.client.route_entry_of(query)?);
        read.put_prepared(ctx, core, destination, &entry, query, &mut self.out)
            .map_err(|reason| ctx.client.note_unprepared(Some(reason)))
            .ok()
    }

    /// Adds a simple query. `is_bound` is true if `add_substitute` has added its Bind already.
    fn add_simple(&mut self, text: &[u8], is_bound: bool) {
        if self.out.is_empty() || self.is_one_text() {
            return self.add_text(text);
        }
        // The batch has begun with a prepared form, so this query must use the extended protocol, too.
        if !is_bound {
            self.add_parse(text, &[]);
            frontend::put_bind(&mut self.out, b"", b"");
        }
        frontend::put_describe(&mut self.out, frontend::PORTAL, b"");
        frontend::put_execute(&mut self.out, b"");
    }

    /// Appends a text to the batch's Query message. `offer_for_batch` has checked that the text cannot affect the next one, for
    /// example through a string that the server considers unterminated.
    fn add_text(&mut self, text: &[u8]) {
        if self.out.is_empty() {
            // `finish_messages` fills in the length.
            self.out.extend_from_slice(b"Q\0\0\0\0");
        } else {
            // The previous text may end with a comment, which the newline closes.
            self.out.extend_from_slice(b"\n; ");
        }
        self.out.extend_from_slice(text);
    }

    /// True if the batch is one Query message.
    fn is_one_text(&self) -> bool {
        self.out.first() == Some(&frontend::QUERY)
    }

    /// Adds a Parse of the unnamed statement, unless the previous Parse is the same and can be used again.
    ///
    /// After five executions, PostgreSQL may switch to a generic plan (`choose_custom_plan`). A client that sends a Parse each time
    /// never gets one, so we parse again before that point.
    fn add_parse(&mut self, text: &[u8], types: &[u8]) {
        let start = self.out.len();
        frontend::put_parse(&mut self.out, b"", text, types);
        if self.parse_uses < CUSTOM_PLANS && self.out.get(self.last_parse.clone()) == self.out.get(start..) {
            self.parse_uses += 1;
            self.out.truncate(start);
        } else {
            self.last_parse = start..self.out.len();
            self.parse_uses = 1;
        }
    }

    /// Adds a Close for each kept statement that pgbalancer has given up, but that still exists on the server. We do this only at
    /// the start of a batch, because the server would skip the Close messages after an error of an earlier read.
    fn add_closes(&mut self, connection: &mut ServerConn) {
        if self.out.is_empty() {
            for name in connection.statements_to_close.extract_if(.., |name| is_shared_name(name)) {
                frontend::put_close(&mut self.out, frontend::STATEMENT, &name);
            }
        }
    }
}
