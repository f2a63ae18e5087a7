//! Imitates a server for the messages that pgbalancer answers itself. Examples are a BEGIN that is deferred until the transaction
//! needs a server, and a console command such as `SHOW POOL_NODES`.
//!
//! Such messages still create and drop statements and portals. These share their names with all others, and the client may use
//! them later on a real server, so they go into the session's ordinary list of statements and portals (`registry`).

use std::rc::Rc;

use super::registry::Portal;
use super::statement::{PrepareSource, Prepared};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::halt::Halt;
use base::wire::frontend::{self, Parse};
use base::wire::single_execution::SingleExecution;
use base::wire::{backend, frame};
use sql::ParsedQuery;

/// Collects the replies to messages that no server gets, and changes the session as these messages would.
#[must_use = "the client gets nothing before `send`"]
pub(crate) struct Imitation<'a, 'c> {
    ctx: &'a mut Ctx<'c>,
    core: &'a mut Core,
    out: Vec<u8>,
}

impl<'a, 'c> Imitation<'a, 'c> {
    pub(crate) fn new(ctx: &'a mut Ctx<'c>, core: &'a mut Core) -> Self {
        let out = ctx.shared.scratch.buffers().take();
        Imitation { ctx, core, out }
    }

    /// Answers a simple query with a command tag, the ParameterStatus messages in `reports`, and ReadyForQuery. As on a server,
    /// the query drops the unnamed statement and portal.
    pub(crate) fn query(&mut self, tag: &str, reports: &[u8]) {
        self.drop_statement(b"");
        if let Some(node) = self.core.state.prepared().portals().get(b"").and_then(Portal::node)
            && self.core.servers.is_attached_to(node)
        {
            // An open portal would keep its snapshot on the server, and CREATE INDEX CONCURRENTLY would wait for that.
            self.core
                .servers
                .send_own(self.ctx, node, |backend, out| backend.put_hidden_portal_close(out, b""));
        }
        self.core.state.drop_unnamed_portal();
        backend::put_command_complete(&mut self.out, tag);
        self.add(reports);
        backend::put_ready(&mut self.out, self.core.state.status());
    }

    /// Appends complete protocol messages to the reply, such as an answer that a server has given earlier.
    pub(crate) fn add(&mut self, messages: &[u8]) -> &mut Self {
        self.out.extend_from_slice(messages);
        self
    }

    /// Answers `Parse Describe Sync` of the unnamed statement. `description` is a server's earlier answer to the same Describe.
    pub(crate) fn described_parse(&mut self, prepared: Rc<Prepared>, description: &[u8]) -> &mut Self {
        self.drop_statement(b"");
        self.core.state.prepared_mut().define(prepared);
        backend::put_parse_complete(&mut self.out);
        self.add(description);
        backend::put_ready(&mut self.out, self.core.state.status());
        self
    }

    /// Answers `[Parse] Bind [Describe] Execute` of a statement that returns no rows. The portal is not recorded, so
    /// the caller must know that the client cannot use it again.
    pub(crate) fn execution(
        &mut self,
        query: &Rc<ParsedQuery>,
        execution: &SingleExecution<'_>,
        tag: &str,
    ) -> Result<(), Halt> {
        if let Some(message) = execution.parse {
            self.parse(query, message)?;
        }
        backend::put_bind_complete(&mut self.out);
        if execution.describes {
            self.describe(None, backend::put_no_data);
        }
        backend::put_command_complete(&mut self.out, tag);
        Ok(())
    }

    /// Answers a Parse message.
    pub(crate) fn parse(&mut self, query: &Rc<ParsedQuery>, message: &[u8]) -> Result<&mut Self, Halt> {
        let parse = frontend::parse(frame::body(message))?;
        let prepared = new_statement(self.ctx, self.core, query, &parse);
        self.define(prepared)
    }

    /// Answers a Parse message with this statement; fails if its name is in use.
    pub(crate) fn define(&mut self, prepared: Prepared) -> Result<&mut Self, Halt> {
        self.core.state.prepared().check_name_is_free(prepared.name())?;
        self.core.state.prepared_mut().define(prepared);
        backend::put_parse_complete(&mut self.out);
        Ok(self)
    }

    /// Answers a Bind.
    pub(crate) fn bind(&mut self, name: &[u8], portal: Portal) -> &mut Self {
        self.core.state.prepared_mut().bind(name, portal);
        backend::put_bind_complete(&mut self.out);
        self
    }

    /// Answers a Describe. `parameters` is the body of the ParameterDescription, or `None` if a portal is described.
    /// `put_columns` appends the RowDescription or NoData.
    pub(crate) fn describe(
        &mut self,
        parameters: Option<&[u8]>,
        put_columns: impl FnOnce(&mut Vec<u8>),
    ) -> &mut Self {
        if let Some(parameters) = parameters {
            backend::put_parameter_description(&mut self.out, parameters);
        }
        put_columns(&mut self.out);
        self
    }

    /// Answers a Close.
    pub(crate) fn close(&mut self, target: frontend::Target<'_>) -> &mut Self {
        if target.kind == frontend::STATEMENT {
            self.drop_statement(target.name);
        } else {
            self.core.state.prepared_mut().close_portal(target.name);
        }
        backend::put_close_complete(&mut self.out);
        self
    }

    /// Sends the replies to the client.
    pub(crate) fn send(&mut self) {
        self.ctx.send(&self.out);
        self.ctx.shared.scratch.buffers().recycle(std::mem::take(&mut self.out));
    }

    /// Drops a statement of the session. The session's server connections on which it is prepared close it later.
    pub(crate) fn drop_statement(&mut self, name: &[u8]) {
        if let Some(registry) = self.core.state.prepared_mut().used_mut()
            && registry.undefine(name)
        {
            self.core.servers.close_on_other_nodes(self.ctx, name);
        }
    }
}

/// Creates the statement of a Parse message, without adding it to the session. The statement remembers the session's current
/// settings if they can change the meaning of its literals, because a server may parse it only much later.
pub(crate) fn new_statement(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    query: &Rc<ParsedQuery>,
    parse: &Parse<'_>,
) -> Prepared {
    let source = PrepareSource::Message(parse.types_raw.into());
    core.state.new_prepared(ctx, &core.requests, parse.name, Rc::clone(query), parse.text.into(), source)
}

/// Creates the statement of a Parse message, and adds it to the session in place of any other of that name.
#[inline(never)]
pub(crate) fn define_statement(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    query: &Rc<ParsedQuery>,
    parse: &Parse<'_>,
) -> Rc<Prepared> {
    let prepared = Rc::new(new_statement(ctx, core, query, parse));
    core.state.prepared_mut().define(Rc::clone(&prepared));
    prepared
}
