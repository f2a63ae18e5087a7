//! Puts saved values into the text of a statement that calls `lastval()` or `currval()`.
//!
//! Sessions share server connections. Before a session returns the one on which it took sequence values to the pool,
//! pgbalancer reads and *saves* these values if it expects such a call. PostgreSQL has no way to give them to another
//! connection without changing the sequence. So the server gets a text in which each call yields a constant
//! (`SavedSequences::put_into`). A simple query, a Bind and an EXECUTE each need their own way to deliver that text.

use std::rc::Rc;

use super::Sequences;
use super::statement::{SequenceStatement, find_prepared, sequence_use};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::prepared::{Prepared, REJECTED_ID};
use base::types::NodeId;
use sql::{ParsedQuery, Statement, sequence_calls};

impl Sequences {
    /// A cheap first test: false if the query certainly runs with its own text. A rewrite needs saved values, and a text that
    /// may call one of the two functions or names a prepared statement. A text that is not in the route cache may call
    /// anything.
    #[inline]
    pub(crate) fn may_rewrite(&self, ctx: &Ctx<'_>, query: &ParsedQuery) -> bool {
        self.state.used().is_some_and(|it| !it.saved.is_empty())
            && (ctx.client.route_entry_of(query).is_none_or(|entry| sequence_use(entry, query).reads)
                || query.statements.iter().any(|it| it.prepared_name().is_some()))
    }

    /// Returns the text with saved values for its calls, or `None` if it runs unchanged.
    #[inline]
    pub(crate) fn rewrite_text(
        &self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<Vec<u8>> {
        if self.may_rewrite(ctx, query) { self.put_values(ctx, core, query, text, text) } else { None }
    }

    /// Returns rewritten copies of the prepared statements that a text runs with EXECUTE. EXECUTE has only the name of a
    /// statement, so the values cannot go into its own text. The server must therefore prepare these copies instead of the
    /// originals.
    pub(crate) fn rewrite_executed(
        &self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Vec<Rc<Prepared>> {
        if !self.may_rewrite(ctx, query) {
            return Vec::new();
        }
        let with_values = |name| {
            let prepared = find_prepared(core, name)?;
            let rewritten = self.put_values(ctx, core, query, text, prepared.text())?;
            Some(Rc::new(prepared.with_text(&rewritten)))
        };
        query.statements.iter().filter_map(Statement::prepared_name).filter_map(with_values).collect()
    }

    /// Called before a Bind of `prepared` is sent. If the statement needs saved values, sends a Parse of the rewritten text as the
    /// unnamed statement, and returns true. The Bind must then refer to the unnamed statement.
    pub(crate) fn parse_rewritten(
        &self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        node: NodeId,
        prepared: &Prepared,
    ) -> bool {
        if let Some(text) = self.rewrite_text(ctx, core, prepared.query(), prepared.text())
            && prepared.parse().is_some()
            && let Some(types) = prepared.parameter_types()
        {
            core.servers.send_own(ctx, node, |backend, out| {
                backend.statements.remove(b"");
                backend.put_hidden_parse(out, b"", REJECTED_ID, &text, types);
            });
            return true;
        }
        false
    }

    /// Puts the saved values into `target`, which is either `text` itself or the text of a statement that it executes.
    /// Returns `None` if `target` must run unchanged.
    fn put_values(
        &self,
        ctx: &mut Ctx<'_>,
        core: &Core,
        query: &ParsedQuery,
        text: &[u8],
        target: &[u8],
    ) -> Option<Vec<u8>> {
        // If the session still holds the connection on which it took values, the call runs there. That connection has newer
        // values than the saved ones.
        if self.is_holding() {
            return None;
        }
        let with_executed = core.state.executed_query(&core.requests, query);
        let whole = with_executed.as_deref().unwrap_or(query);
        let statement = SequenceStatement { entry: core.state.route_entry(ctx, whole), query, text };
        statement.replaceable_calls(core)?;

        // If the statement takes values itself, some of its calls must read these new values, and so must stay as they are.
        let statement = SequenceStatement { query: whole, ..statement };
        let writer = self.is_changed_by(&statement).then_some(&statement.entry.effects);
        self.state.saved.put_into(target, &sequence_calls(target)?, writer)
    }
}
