//! Repeats the answers of servers that follow from the request and the tracked state alone (`worker/known_answers.rs`).
//!
//! **SET and RESET** of a plain setting are only tracked. A connection gets them with its next statement, unless it has the value
//! already. **SHOW** is answered if the session has set the value itself.
//!
//! A reload of the server can change any default, unnoticed. So no answer may depend on a default: a server answers the SHOW of
//! one, the RESET of a reported setting, and a `DateStyle` that keeps a part of the old value. It also answers the change of a
//! reported setting within a transaction, since it must report the rollback.
//!
//! **Parse and Describe** of an unnamed read are answered with `describe_from_memory`. DDL that bypasses pgbalancer can outdate
//! the types, and a server would silently convert the parameters. So each Bind travels with a proof, and the client gets no row
//! before that has succeeded:
//!
//! | The read is | Proof | If it fails |
//! |---|---|---|
//! | prepared | a guard on the columns of its tables, and a kept description (`put_description`) | the read is forwarded |
//! | forwarded | the server parses the client's own message, and describes it | 0A000, and the answer is forgotten |
//! | parsed a second time | the same, in a round trip of its own | the same |

use std::hash::Hash;
use std::rc::Rc;

use super::Balanced;
use super::decode::{Decoded, Protocol};
use super::local::LocalAnswer;
use crate::session::client::Ctx;
use crate::session::core::requests::Finished;
use crate::session::halt::{ErrorReply, Halt, WaitFor};
use crate::session::statements::{CHANGED_TYPES, described_types, has_equal_oids, new_statement};
use base::sys::random::secret_hash;
use base::types::NodeId;
use base::wire::backend::{self, TxStatus};
use base::wire::{frame, sqlstate};
use sql::{Kind, disturbs_next_setting, is_plain_setting};

/// First major version that reports a setting right before ReadyForQuery.
const MIN_VERSION_WITH_LATE_REPORTS: u32 = 14;

/// The answer that a server is sending for a key.
pub(super) struct NewAnswer {
    key: u64,
    messages: Vec<u8>,
}

impl NewAnswer {
    /// Takes a message that the client gets. Returns false if the answer must not be repeated.
    pub(super) fn add(&mut self, kind: u8, message: Option<&[u8]>) -> bool {
        match (kind, message) {
            (
                backend::PARAMETER_DESCRIPTION | backend::ROW_DESCRIPTION | backend::DATA_ROW,
                Some(message),
            ) => {
                self.messages.extend_from_slice(message);
                true
            }
            (backend::NOTICE_RESPONSE, _) | (_, None) => false,
            _ => true,
        }
    }
}

impl Balanced {
    /// Returns the answer to a SET, RESET or SHOW.
    pub(super) fn find_setting(
        &self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
        kind: &Kind,
    ) -> Option<LocalAnswer> {
        let state = &self.core.state;
        let gucs = state.gucs();
        let name = match kind {
            Kind::Show(name)
                if request.is_simple() && is_plain_setting(name) && gucs.value(name).is_some() =>
            {
                name
            }
            _ => kind.deferrable_setting().filter(|name| self.may_defer_setting(ctx, request, kind, name))?,
        };
        let is_disturbed = ["client_min_messages", "statement_timeout"]
            .iter()
            .any(|name| gucs.value(name).is_some_and(|value| disturbs_next_setting(name, value)));
        // Other characters depend on `client_encoding`. MediaWiki has backslashes in its comments.
        let has_escapes = request.text().contains(&b'\\') && !state.has_standard_strings();
        if is_disturbed || !request.text().is_ascii() || has_escapes {
            return None;
        }
        let old_value = state.parameters().get(name);
        let context = (gucs.source_of("client_min_messages"), state.parameters().get("client_encoding"));
        let (_, messages) =
            self.look_up_answer(ctx, (request.text(), gucs.source_of(name), old_value, context))?;
        if let Kind::Show(_) = kind {
            return Some(LocalAnswer::Show(messages));
        }
        let is_change = reported_value(&messages).map(|(_, value)| value) != old_value;
        let may_change = || {
            state.transaction().is_none()
                && !matches!(name, "client_encoding" | "standard_conforming_strings")
                && state.parameters().major_version() >= Some(MIN_VERSION_WITH_LATE_REPORTS)
        };
        (!is_change || may_change()).then_some(LocalAnswer::Set(messages))
    }

    /// True if this SET or RESET has the same effect when a server gets it later.
    fn may_defer_setting(&self, ctx: &Ctx<'_>, request: &Decoded<'_>, kind: &Kind, name: &str) -> bool {
        let state = &self.core.state;
        let depends_on_default = match kind {
            Kind::Set { value: Some(value), .. } => name == "datestyle" && !is_complete_datestyle(value),
            _ => state.parameters().get(name).is_some(),
        };
        if depends_on_default || !state.gucs().restored_after(kind, ctx.client.is_read_only()).is_empty() {
            return false;
        }
        if state.transaction().is_some() {
            return true;
        }
        // A connection that lacks the SET at its release is reset, and loses its plans.
        let is_released_soon = self.core.servers.links().iter().any(|link| !link.is_pinned(state));
        !matches!(kind, Kind::Set { local: true, .. })
            && (!is_released_soon || self.changes_nothing(request, kind, name))
    }

    /// True if a SET or RESET outside of a transaction leaves the tracked settings as they are.
    fn changes_nothing(&self, request: &Decoded<'_>, kind: &Kind, name: &str) -> bool {
        let gucs = self.core.state.gucs();
        match gucs.source_of(name) {
            _ if self.core.state.transaction().is_some() => false,
            Some(source) => source.as_bytes() == request.text(),
            None => !matches!(kind, Kind::Set { value: Some(_), .. }) && gucs.resets_to_login(),
        }
    }

    /// Tracks a SET or RESET that no server has received. Returns the ParameterStatus for the client, if it needs one.
    pub(super) fn apply_setting<'a>(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
        known: &'a [u8],
    ) -> &'a [u8] {
        let statement = &request.query.statements[0];
        let kind = &statement.kind;
        if statement.allows_local_commits() {
            ctx.shared.segment.commit_log.note_local_commits();
        }
        if kind.deferrable_setting().is_some_and(|name| self.changes_nothing(request, kind, name)) {
            return &[];
        }
        let state = &mut self.core.state;
        let has_changed = reported_value(known).is_some_and(|(name, value)| state.set_parameter(name, value));
        if state.transaction().is_some() {
            state.note_assignments(&request.query);
        }
        state.note_default_isolation(kind);
        let datestyle = state.complete_datestyle(kind);
        state.gucs_mut().note(statement, datestyle.as_deref().or(std::str::from_utf8(request.text()).ok()));
        ctx.count_state_memory(state.memory());
        if has_changed { known } else { &[] }
    }

    /// Returns the answer to `Parse Describe Sync`.
    pub(super) fn find_description(
        &mut self,
        ctx: &mut Ctx<'_>,
        request: &Decoded<'_>,
    ) -> Option<LocalAnswer> {
        let Protocol::Described { parse, has_describe: true } = &request.protocol else { return None };
        // Within a transaction, the Parse takes locks, and perhaps the snapshot.
        if !parse.name.is_empty() || self.core.state.status() != TxStatus::Idle || !has_equal_oids(ctx) {
            return None;
        }
        if !self.core.state.cached_route_entry(ctx, &request.query)?.has_lasting_description() {
            return None;
        }
        let prepared = new_statement(ctx, &mut self.core, &request.query, parse);
        // The ID covers the text, the declared types, and the settings with which the literals are read.
        let (key, messages) =
            self.look_up_answer(ctx, (prepared.id(), self.core.settings_id()?, ctx.catalog_epoch()))?;
        let prepared = prepared.with_types(described_types(&messages)?).remembered_as(key);
        Some(LocalAnswer::Description(Rc::new(prepared), messages))
    }

    /// Lets the second Parse of a text wait until its node has confirmed the remembered types of the first one.
    pub(super) fn confirm_description(
        &mut self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        text: &[u8],
    ) -> Result<(), Halt> {
        let Some(first) = self.core.state.prepared().unused_description(text).cloned() else { return Ok(()) };
        if !self.copies.take_changed_types(&first, node) {
            return self.copies.ensure_prepared(ctx, &self.core, node, &first);
        }
        self.forget_description(ctx);
        self.core.state.prepared_mut().undefine(b"");
        let message = String::from_utf8_lossy(CHANGED_TYPES.message).into_owned();
        self.core.fail_sync_group(ctx, node, &ErrorReply::Local(sqlstate::FEATURE_NOT_SUPPORTED, message));
        Err(WaitFor::Responses.into())
    }

    /// Forgets the description of the unnamed statement after an error.
    pub(super) fn forget_description(&self, ctx: &mut Ctx<'_>) {
        if let Some(key) =
            self.core.state.prepared().statements().get(b"").and_then(|it| it.description_key())
        {
            ctx.shared.known_answers.remove(key);
        }
    }

    /// Returns the key and the messages of an answer. If it is unknown, the server's answer to this request is remembered.
    fn look_up_answer(&self, ctx: &mut Ctx<'_>, request: impl Hash) -> Option<(u64, Rc<[u8]>)> {
        let key = secret_hash(&(request, self.core.login_id()?, ctx.view.default_node()));
        let known = ctx.shared.known_answers.get(key);
        if known.is_none() {
            ctx.client.message_mut().rare.missing_answer = Some(key);
        }
        Some((key, known?))
    }

    /// Begins to collect the answer to a new request, if `look_up_answer` has missed it.
    #[inline(always)]
    pub(super) fn expect_new_answer(&mut self, ctx: &Ctx<'_>) {
        if self.core.requests.is_all_answered() {
            let key = ctx.client.message().rare.used().and_then(|rare| rare.missing_answer);
            self.new_answer = key.map(|key| Box::new(NewAnswer { key, messages: Vec::new() }));
        }
    }

    /// Stores the answer to a request that has succeeded.
    #[inline(never)]
    pub(super) fn remember_answer(
        &self,
        ctx: &mut Ctx<'_>,
        node: NodeId,
        request: &Finished,
        mut answer: NewAnswer,
    ) {
        if let Some(name) =
            request.effects().first().and_then(|it| it.query().single()?.kind.deferrable_setting())
        {
            // The server reports no value that its connection had already.
            let mut reported = self.core.state.parameters().iter();
            if let Some((name, value)) = reported.find(|(it, _)| it.eq_ignore_ascii_case(name.as_bytes())) {
                backend::put_parameter_status(&mut answer.messages, name, value);
            }
        } else if answer.messages.first() == Some(&backend::PARAMETER_DESCRIPTION) {
            // A standby may lack the last DDL.
            let connection = ctx.pool.peek(self.core.servers.link(node).pool_slot());
            if connection.and_then(|it| ctx.pool.catalog_changes.epoch_of(it)) != Some(ctx.catalog_epoch()) {
                return;
            }
        }
        ctx.shared.known_answers.insert(answer.key, &answer.messages);
    }
}

/// Returns the name and the value in the answer to a SET, if the server reports that setting.
fn reported_value(known: &[u8]) -> Option<(&[u8], &[u8])> {
    backend::parameter_status(frame::body(known)).ok()
}

/// True for a value such as `ISO, YMD`, which has both the format and the order of the fields.
fn is_complete_datestyle(value: &str) -> bool {
    let has_any = |words: &[&str]| {
        value.split(',').any(|part| words.iter().any(|word| part.trim().eq_ignore_ascii_case(word)))
    };
    has_any(&["iso", "sql", "postgres", "german"]) && has_any(&["ymd", "dmy", "mdy"])
}
