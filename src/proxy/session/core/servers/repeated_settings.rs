//! Runs a SET on a connection of another shared pool that has this setting already, without a reset before it.
//!
//! Example: each request of an application logs in, sends `SET a` and `SET b`, and reads. The idle connection has both settings
//! from the last request. It runs `SET a` as it is, which changes nothing there, and returns to its own pool. So does `SET b`.
//! Now the session belongs to that pool, and its read finds the connection.
//!
//! * The server runs each SET, so results and errors are its own.
//! * The connection and the session may differ only in settings that cannot change the answer to the SET. The role is among them
//!   unless the text sets a custom parameter, which an extension may reserve for superusers, or calls a function.
//! * With the extended protocol, the sync group must be complete and have only this statement. DEALLOCATE is treated like such a SET,
//!   since PDO sends it after each statement.
//! * Any other use of the connection first gives it the settings of the session (`adjust_settings`).
//! * The server reports no unchanged value. So a SHOW in the same round trip gets the value for the client's ParameterStatus.

use super::attach::Attach;
use crate::pool::{InternalQuery, ServerConn, Setting};
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::state::ServerState;
use base::types::NodeId;
use base::wire::{backend, frame};
use sql::{Kind, ParsedQuery, SetConfig, Statement};

/// Besides the plain ones, settings that each role may change, and on which the answer to a SET does not depend.
const NEUTRAL: [&str; 3] = ["idle_in_transaction_session_timeout", "lc_monetary", "lc_numeric"];
/// Maximum length of the text, so that each shown value fits into a message that is not streamed.
const MAX_TEXT: usize = 4096;
/// First major version that reports the setting that has changed last first. Older ones sort by name.
const MIN_VERSION_WITH_REVERSE_REPORTS: u32 = 16;

impl Core {
    /// True if the text is of a kind that may run on a connection with other settings, and nothing else is running.
    #[inline]
    pub(crate) fn may_repeat_settings(&self, query: &ParsedQuery) -> bool {
        query.statements.first().is_some_and(|it| assignment(it).is_some() || is_deallocation(it))
            && self.state.transaction().is_none()
            && self.requests.is_all_answered()
            && self.servers.has_shared_pool()
            && self.state.gucs().has_room_for_more(query.statements.len())
    }

    /// True if the attached connection has kept its settings for the request that was just routed.
    pub(crate) fn is_repeating_settings(&self, ctx: &Ctx<'_>, node: NodeId) -> bool {
        self.servers.unadjusted(ctx.pool, node).is_some()
    }

    /// Attaches `node` for a request with only this text. If that only repeats settings of the connection, the connection keeps all
    /// its settings.
    #[inline(never)]
    pub(crate) fn attach_for_query(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        query: &ParsedQuery,
        text: &[u8],
    ) -> Attach {
        if !self.may_repeat_settings(query) {
            return self.attach_node(ctx, node);
        }
        ctx.client.message_mut().connection.awaits_repetition = true;
        if let Some(incomplete) = self.connect_node(ctx, node) {
            return incomplete;
        }
        ctx.client.message_mut().connection.awaits_repetition = false;
        match self.is_repetition(ctx, node, query, text) {
            Some(true) => self.update_server(ctx, node, true),
            _ => self.attach_node(ctx, node),
        }
    }

    /// True if the text changes nothing on the connection, and gets the answer that it would get with the session's settings.
    fn is_repetition(&self, ctx: &Ctx<'_>, node: NodeId, query: &ParsedQuery, text: &[u8]) -> Option<bool> {
        let present = self.servers.unadjusted(ctx.pool, node)?.shared_pool.as_ref()?.settings();
        let (joined_at, own) = self.servers.shared_pooling.shared_pool.as_ref()?;
        let own = own.settings();
        // Other characters depend on `client_encoding` or `standard_conforming_strings`.
        let text = std::str::from_utf8(text)
            .ok()
            .filter(|it| it.len() <= MAX_TEXT && it.is_ascii() && !it.contains('\\'))?;
        let texts = match query.statements.len() {
            1 => vec![text],
            count => sql::statement_ranges(text, count)?
                .into_iter()
                .map(|it| text.get(it))
                .collect::<Option<_>>()?,
        };
        // A role is known by its name, which may belong to another one after DDL.
        let is_current_role = |it: &Setting| &*it.name == "role" && it.epoch == ctx.catalog_epoch();
        let is_present = |(statement, text): (&Statement, &str)| {
            is_deallocation(statement)
                || present.iter().any(|it| {
                    (is_neutral(it) || is_current_role(it))
                        && repeats(&self.state, statement, text.trim(), it)
                })
        };
        let may_differ = |it: &Setting| {
            is_neutral(it) || (&*it.name == "role" && query.statements.iter().all(ignores_role))
        };
        let is_covered =
            |all: &[Setting], other: &[Setting]| all.iter().all(|it| other.contains(it) || may_differ(it));
        Some(
            *joined_at == self.state.gucs().newest()
                && is_covered(present, own)
                && is_covered(own, present)
                && query.statements.iter().zip(texts).all(is_present),
        )
    }

    /// Queries the values that the server will not report, if the query that follows is a repetition.
    #[inline(never)]
    pub(crate) fn show_repeated_settings(&self, ctx: &mut Ctx<'_>, node: NodeId, query: &ParsedQuery) {
        if !self.is_repeating_settings(ctx, node) {
            return;
        }
        let reported = |(name, _): (&str, &str)| {
            let name = if name == "role" { "is_superuser" } else { name };
            let mut names = self.state.parameters().iter().map(|(name, _)| name);
            names.find(|it| it.eq_ignore_ascii_case(name.as_bytes()))
        };
        let mut names: Vec<&[u8]> =
            query.statements.iter().filter_map(assignment).filter_map(reported).collect();
        if names.is_empty() {
            return;
        }
        self.servers.send_own(ctx, node, |server, out| {
            if server.login.parameters.major_version() >= Some(MIN_VERSION_WITH_REVERSE_REPORTS) {
                names.reverse();
            } else {
                names.sort_by_key(|name| name.to_ascii_lowercase());
            }
            let show = |name: &&[u8]| format!("SHOW {}", sql::quote_ident(&String::from_utf8_lossy(name)));
            let texts: Vec<String> = names.iter().map(show).collect();
            server.put_query(out, texts.join("; ").as_bytes(), InternalQuery::ShowSettings);
            server.results.shown_settings = names.iter().map(|name| (name.to_vec(), None)).collect();
        });
    }

    /// Records the shown values at the end of a repetition. Returns the ParameterStatus messages for those that the client lacks.
    #[inline]
    pub(crate) fn report_shown_settings(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        shown: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    ) -> Vec<u8> {
        let mut messages = Vec::new();
        for (name, value) in shown {
            let Some(value) = value else { continue };
            if self.requests.query_failed() {
                continue;
            }
            let mut message = Vec::new();
            backend::put_parameter_status(&mut message, &name, &value);
            if self.state.on_parameter(ctx, node, frame::body(&message), false) {
                messages.append(&mut message);
            }
        }
        messages
    }
}

/// Records the next row of the answer to `show_repeated_settings`.
pub(crate) fn on_shown_setting(server: &mut ServerConn, row: &[u8]) {
    if let Some((_, value)) = server.results.shown_settings.iter_mut().find(|(_, value)| value.is_none()) {
        *value =
            backend::data_row(row).ok().and_then(|row| row.first().copied().flatten().map(<[u8]>::to_vec));
    }
}

/// Returns the name and the value that a statement sets for the session.
fn assignment(statement: &Statement) -> Option<(&str, &str)> {
    match (&statement.kind, &statement.set_config[..]) {
        (Kind::Set { name, local: false, value: Some(value) }, _) => Some((&**name, &**value)),
        (_, [SetConfig::Known { name, value, local: false }]) => Some((&**name, &**value)),
        _ => None,
    }
}

fn is_deallocation(statement: &Statement) -> bool {
    matches!(statement.kind, Kind::Deallocate(Some(_)))
}

/// True if the current role cannot change the answer. SET ROLE checks the rights of the session user.
fn ignores_role(statement: &Statement) -> bool {
    is_deallocation(statement) || matches!(&statement.kind, Kind::Set { name, .. } if !name.contains('.'))
}

/// True if the statement with this text does nothing but leave the setting as it is.
fn repeats(state: &ServerState, statement: &Statement, text: &str, setting: &Setting) -> bool {
    let Some((name, value)) = assignment(statement).filter(|(name, _)| **name == *setting.name) else {
        return false;
    };
    if name.split('.').chain(value.split(',')).any(|it| it.len() >= sql::MAX_IDENTIFIER) {
        return false;
    }
    match (&statement.kind, name) {
        (Kind::Set { .. }, "datestyle") => is_same_datestyle(state, value, &setting.sql),
        (Kind::Set { .. }, _) => text == setting.sql.trim(),
        (_, "datestyle") => false,
        // Django sets its time zone like this. Any other SELECT may read more.
        _ => {
            text.eq_ignore_ascii_case(&format!("SELECT set_config('{name}', '{value}', false)"))
                && *setting.sql == state.gucs().config_sql(name, value)
        }
    }
}

/// True if this value gives the session the `DateStyle` of `sql`, which is from `complete_datestyle`.
fn is_same_datestyle(state: &ServerState, value: &str, sql: &str) -> bool {
    let words = |text: &str| text.split(',').map(|it| it.trim().to_ascii_uppercase()).collect::<Vec<_>>();
    let mut wanted = words(value);
    if wanted == ["ISO"] {
        // The order of the fields stays.
        wanted.extend(state.reported_value("datestyle").and_then(|it| words(&it).pop()));
    }
    sql.strip_prefix("SET datestyle TO ").is_some_and(|it| words(it) == wanted)
}

/// True if the setting cannot change the answer to a SET of such a setting.
fn is_neutral(setting: &Setting) -> bool {
    let sql = setting.sql.to_ascii_lowercase();
    let value =
        sql.trim_end().trim_end_matches([';', '\'']).rsplit([' ', '=', '\'']).next().unwrap_or_default();
    match &*setting.name {
        name if sql::disturbs_next_setting(name, value) => false,
        "default_transaction_isolation" => false,
        // A schema before `pg_catalog` could have another `set_config`.
        "search_path" => !sql.trim_start_matches("select pg_catalog.").contains("pg_catalog"),
        name => {
            sql::is_plain_setting(name)
                || NEUTRAL.contains(&name)
                || name.starts_with("enable_")
                || name.contains('.')
        }
    }
}
