//! Lets RESET return to the startup options and the `application_name` of the client, which a shared connection does not have.
//!
//! A statement of pgbalancer follows in the same text or sync group, and sets them again; the client does not see its result. So
//! `RESET ALL; SELECT …` reads the client's own tenant. A read-only session stays read-only in the same way.

use std::rc::Rc;

use super::Balanced;
use crate::session::client::Ctx;
use crate::session::core::state::restored_application_name;
use crate::session::halt::Halt;
use base::types::NodeId;
use base::wire::{backend, frame, frontend, sqlstate};
use sql::{Kind, ParsedQuery, StateChange, Statement};

/// Name of the statement and the portal for a follow-up in a sync group.
const NAME: &[u8] = b"pgbalancer_restore";

impl Balanced {
    /// Returns the statements that set again what this one resets on the connection to `node`.
    fn restoring_statements(&self, ctx: &Ctx<'_>, node: NodeId, statement: &Statement) -> Vec<String> {
        let settings = self.core.state.gucs().restored_after(&statement.kind, ctx.client.is_read_only());
        let name = restored_application_name(statement, ctx.client.application_name(), || {
            let link = self.core.servers.links().iter().find(|link| link.node() == node)?;
            ctx.pool.peek(link.pool_slot())
        });
        settings.into_iter().map(set_sql).chain(name).collect()
    }

    /// Returns the statements that must follow this one.
    ///
    /// DISCARD ALL has none: it commits at once, and they could be rolled back. It ends its request instead, and the connection
    /// gets the settings before its next statement.
    fn follow_ups(&self, ctx: &Ctx<'_>, node: NodeId, statement: &Statement) -> Vec<String> {
        match statement.kind {
            Kind::DiscardAll => Vec::new(),
            _ => self.restoring_statements(ctx, node, statement),
        }
    }

    /// Returns a simple query with its follow-ups; `None` if it has none.
    pub(super) fn with_restored_settings(
        &self,
        ctx: &Ctx<'_>,
        node: NodeId,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Result<Option<Vec<u8>>, Halt> {
        if query.statements.iter().all(|it| self.follow_ups(ctx, node, it).is_empty()) {
            return Ok(None);
        }
        let insertions = self.insertions(ctx, node, query, text).ok_or_else(|| {
            Halt::reject(
                sqlstate::FEATURE_NOT_SUPPORTED,
                "cannot find the end of a SET or RESET in this text: send it separately",
            )
        })?;
        let mut result = Vec::new();
        let mut copied = 0;
        for (offset, sql) in insertions {
            result.extend([&text[copied..offset], sql.as_bytes()].concat());
            copied = offset;
        }
        result.extend_from_slice(&text[copied..]);
        Ok(Some(result))
    }

    /// Returns the follow-ups of a text with their byte offsets; `None` if the text cannot be split.
    fn insertions(
        &self,
        ctx: &Ctx<'_>,
        node: NodeId,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Option<Vec<(usize, String)>> {
        let ascii: String =
            text.iter().map(|byte| if byte.is_ascii() { char::from(*byte) } else { 'x' }).collect();
        let mut all = Vec::new();
        for (statement, range) in
            query.statements.iter().zip(sql::statement_ranges(&ascii, query.statements.len())?)
        {
            // The statement may end with a comment.
            all.extend(
                self.follow_ups(ctx, node, statement).iter().map(|sql| (range.end, format!("\n; {sql}"))),
            );
        }
        Some(all)
    }

    /// Sends the follow-up of an Execute, if it needs one.
    pub(super) fn restore_settings_in_sync_group(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        query: &ParsedQuery,
    ) {
        let Some(statement) = query.single() else { return };
        if statement.kind == Kind::DiscardAll && !self.restoring_statements(ctx, node, statement).is_empty() {
            self.core.end_sync_group(ctx, node);
        }
        for sql in self.follow_ups(ctx, node, statement) {
            self.core.requests.note_follow_ups();
            self.core.servers.send_own(ctx, node, |backend, out| {
                frontend::put_close(out, frontend::PORTAL, NAME);
                frontend::put_named_execution(out, NAME, NAME, sql.as_bytes());
                backend.statements_to_close.push(NAME.into());
            });
        }
    }

    /// Hides the results of the follow-ups of the statement that is just being completed.
    pub(super) fn expect_follow_up(&self, ctx: &mut Ctx<'_>, node: NodeId) {
        if let Some((effect, statement)) = self.core.requests.running_statement()
            && effect.has_follow_ups()
        {
            let count = self.follow_ups(ctx, node, statement).len();
            self.core.servers.connection(ctx.pool, node).expect_follow_ups(count);
        }
    }

    /// Returns the body of an error with its position in the client's text; `None` if that has no follow-ups.
    pub(super) fn with_original_position(
        &self,
        ctx: &Ctx<'_>,
        node: NodeId,
        body: &[u8],
    ) -> Option<Rc<[u8]>> {
        let (effect, _) = self
            .core
            .requests
            .running_statement()
            .filter(|(it, _)| it.has_follow_ups() && it.query().single().is_none())?;
        let position: usize = std::str::from_utf8(backend::error(body).ok()?.position?).ok()?.parse().ok()?;
        // The server counts characters, from 1.
        let text = effect.text();
        let mut counted = 0;
        let mut own = 0;
        let mut added = 0;
        for (offset, sql) in self.insertions(ctx, node, effect.query(), text)? {
            own += String::from_utf8_lossy(&text[counted..offset]).chars().count();
            counted = offset;
            let length = sql.chars().count();
            if own + added + length >= position {
                break;
            }
            added += length;
        }
        let mut error = Vec::new();
        backend::put_error_body(&mut error, body);
        Some(frame::body(&backend::shift_position(&error, -added.cast_signed())).into())
    }

    /// Replaces a ParameterStatus with the default that a startup setting has right after DISCARD ALL; returns whether it is one.
    pub(super) fn reports_startup_setting(&mut self, ctx: &mut Ctx<'_>, body: &[u8]) -> bool {
        let is_discarded =
            self.core.requests.statements_with_effects(1).any(|it| it.kind == Kind::DiscardAll);
        if !is_discarded {
            return false;
        }
        let Ok((name, _)) = backend::parameter_status(body) else {
            return false;
        };
        let Some((_, value)) =
            self.core.state.gucs().startup_settings().iter().find(|(key, _)| key.as_bytes() == name).cloned()
        else {
            return false;
        };
        if self.core.state.report_parameter(name, value.as_bytes()) {
            ctx.send_to_client(|out| backend::put_parameter_status(out, name, value.as_bytes()));
        }
        true
    }

    /// Collects the names of custom settings in the body of a Bind message, which dynamic SQL may use.
    pub(super) fn note_bound_setting_names(&mut self, ctx: &Ctx<'_>, query: &ParsedQuery, bind: &[u8]) {
        if ctx.config.shares_connections()
            && ctx
                .client
                .route_entry_of(query)
                .is_some_and(|entry| entry.effects.states.iter().any(|it| it.change == StateChange::Unknown))
            && sql::named_settings(bind).next().is_some()
        {
            self.core.state.check_mut().note_setting_names(bind);
        }
    }

    /// Collects the names of custom settings in a text, or in its next part, if the server will be asked for its state.
    pub(super) fn note_setting_names(&mut self, text: &[u8]) {
        if let Some(check) = self.core.state.check_mut().used_mut() {
            check.note_setting_names(text);
        }
    }
}

/// Returns a SET for a name, a value and whether it is local. Unlike `set_config` it takes no snapshot.
fn set_sql((name, value, is_local): (String, String, bool)) -> String {
    let items = match &*name {
        "search_path" => value.split(',').map(|item| sql::identifier(item.trim())).collect(),
        _ => vec![value],
    };
    let literals: Vec<String> = items.iter().map(|item| sql::quote_literal(item)).collect();
    format!(
        "SET {}{} TO {}",
        if is_local { "LOCAL " } else { "" },
        sql::quote_ident(&name),
        literals.join(", ")
    )
}
