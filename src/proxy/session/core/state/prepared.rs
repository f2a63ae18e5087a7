//! Connects the registry of prepared statements (`session::prepared`) with the other state of the session. Above all, SQL
//! commands name a statement in their text, and that name must be converted to the client's encoding to find it.
//!
//! A session uses different server connections over time, so pgbalancer prepares a *copy* of a client's statement on each
//! connection that has to run it.

use std::rc::Rc;

use super::ServerState;
use crate::session::client::Ctx;
use crate::session::core::requests::Requests;
use crate::session::prepared::registry::{Executed, Portal};
use crate::session::prepared::statement::{PrepareSource, Prepared, may_have_literals};
use base::types::NodeId;
use routing::route::Target;
use sql::{Kind, ParsedQuery};
use state::shm::PinCause;

impl ServerState {
    /// Creates the session's record of a prepared statement. The record has the current settings if the text may have literals
    /// whose meaning depends on them, as that of a date depends on `DateStyle`.
    pub(crate) fn new_prepared(
        &mut self,
        ctx: &mut Ctx<'_>,
        requests: &Requests,
        name: &[u8],
        query: Rc<ParsedQuery>,
        text: Rc<[u8]>,
        source: PrepareSource,
    ) -> Prepared {
        ctx.renew_kept_statements();
        let literal_settings = may_have_literals(&text).then(|| self.settings().literal_settings());
        // If an earlier statement since the client's last Sync may change these settings, only the server knows how it reads the
        // literals. No copy could be relied on to mean the same, so the statement stays on that node.
        let source = match requests.sync_group_node() {
            Some(node) if literal_settings.is_some() && self.settings().may_literals_change(requests) => {
                PrepareSource::OnlyOnNode(node)
            }
            _ => source,
        };
        self.prepared.create(ctx.client, name, query, text, source, literal_settings)
    }

    /// Returns what a query runs if it has EXECUTE commands, so that it can be routed like the statements behind them.
    pub(crate) fn executed_query(&self, requests: &Requests, query: &ParsedQuery) -> Option<Rc<ParsedQuery>> {
        self.executed_statement(requests, query)
            .map(Executed::into_query)
            .or_else(|| self.replace_executes(requests, query))
    }

    /// Returns the prepared statement that a query runs if it is a single EXECUTE without function calls in its arguments.
    pub(crate) fn executed_statement(&self, requests: &Requests, query: &ParsedQuery) -> Option<Executed> {
        self.prepared.executed_statement(requests, self.gucs().encoding(), query)
    }

    /// Handles the EXECUTE commands that `executed_statement` does not: returns the query with each of them replaced by the
    /// statement that it runs.
    pub(crate) fn replace_executes(
        &self,
        requests: &Requests,
        query: &ParsedQuery,
    ) -> Option<Rc<ParsedQuery>> {
        self.prepared.replace_executes(requests, self.gucs().encoding(), query)
    }

    /// Closes all portals of the client, as servers do at the end of a transaction.
    pub(crate) fn close_portals(&mut self) {
        if let Some(prepared) = self.prepared.used_mut() {
            prepared.close_portals();
        }
    }

    /// True for a prepared statement that the session does not know, but that its server may have, because a function or an
    /// unparsed query may have run PREPARE. That possibility is recorded as a pin, a reason for the session to keep its
    /// connection. Such a statement may write.
    pub(crate) fn is_unknown_statement(&self, target: &Target) -> bool {
        matches!(target, Target::Prepared(name)
            if [PinCause::UnknownState, PinCause::PreparedStatement].iter().any(|it| self.pinned.has(*it))
                && !self.prepared.statements().contains(&self.gucs().encoding().name(name)))
    }

    /// Returns the portal of a Bind message that a statement refers to by a cursor name. The statement must run on the node that
    /// has this portal. For DECLARE, that node reports the duplicate name.
    pub(crate) fn portal_used_as_cursor(&self, query: &ParsedQuery) -> Option<&Portal> {
        query.statements.iter().find_map(|statement| match &statement.kind {
            Kind::Fetch(name) | Kind::CloseCursor(Some(name)) | Kind::Declare { name, .. } => {
                self.prepared.portals().get(&self.gucs().encoding().name(name))
            }
            _ => None,
        })
    }

    /// If a query names a prepared statement that cannot be copied, for example because its text is too long, returns the only
    /// node that has it. Applies to EXECUTE, and to a PREPARE of the same name, which that node must reject.
    pub(crate) fn only_node_with_statement(&self, query: &ParsedQuery) -> Option<NodeId> {
        let (Kind::Prepare { name, .. } | Kind::Execute(name)) = &query.single()?.kind else { return None };
        match self.prepared.statements().get(&self.gucs().encoding().name(name))?.source() {
            PrepareSource::OnlyOnNode(node) => Some(*node),
            _ => None,
        }
    }
}
