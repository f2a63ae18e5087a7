//! Repeats a server's earlier answer to the same request in the same state. That saves the round trip for commands that drivers and
//! frameworks send again and again.
//!
//! The first time, the request goes to a server, and [`AnswerRecorder`] stores the answer for all sessions of the
//! worker (`known_answers`). The key is a hash of the request and of everything else that the answer depends on.
//!
//! **SET, RESET and SHOW** are answered if `settings/deferred.rs` allows it. The recorded answer proves that the server
//! accepts the value, and shows how it spells it.
//!
//! **Parse and Describe** of an unnamed read are answered if the setting `describe_from_memory` is on. DDL that bypasses pgbalancer
//! can make the remembered types outdated, and a server would silently convert the parameters. So the types are checked together
//! with each Bind, and the client gets no row before that check has succeeded:
//!
//! | The read is | Check | If it fails |
//! |---|---|---|
//! | prepared automatically | a guard on the columns of its tables, and a kept description (`put_description`) | the read is forwarded |
//! | forwarded | the server parses the client's own message, and describes it | 0A000, and the answer is forgotten |
//! | parsed a second time | the same, in a round trip of its own | the same |
//!
//! A *guard* is a prepared `SELECT * FROM` the tables of the read, whose Describe fails once a column has changed its type. A *kept
//! description* is the Describe of a statement with the same text that stays prepared on the connection.

use std::hash::Hash;
use std::rc::Rc;

use super::PredictableAnswer;
use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::core::requests::{Finished, Requests};
use crate::session::decode::{Decoded, Protocol};
use crate::session::prepared::{described_types, has_equal_oids, new_statement};
use crate::session::settings::{answerable_setting, may_change_reported_value};
use base::sys::random::secret_hash;
use base::types::NodeId;
use base::wire::backend::{self, TxStatus};
use base::wire::frame;
use sql::Kind;

/// Records a server's answer to a request that pgbalancer could have answered, had it known the answer.
#[derive(Default)]
pub(crate) struct AnswerRecorder(Option<Box<Recording>>);

struct Recording {
    key: u64,
    messages: Vec<u8>,
}

impl AnswerRecorder {
    /// Called at the start of each request. Starts a recording if `look_up_answer` has missed the answer to this request. Nothing
    /// is recorded behind outstanding requests, because their responses come first.
    #[inline(always)]
    pub(crate) fn begin(&mut self, ctx: &Ctx<'_>, requests: &Requests) {
        if requests.is_all_answered() {
            let key = ctx.client.message().rare.used().and_then(|rare| rare.missing_answer);
            self.0 = key.map(|key| Box::new(Recording { key, messages: Vec::new() }));
        }
    }

    #[inline(always)]
    pub(crate) fn is_recording(&self) -> bool {
        self.0.is_some()
    }

    /// Adds a message that is forwarded to the client; `message` is `None` if it is too long to be held in memory.
    ///
    /// Only descriptions and rows are kept, because we can build the other messages ourselves. A notice or a long message ends the
    /// recording, because a repeated answer would lack it.
    pub(crate) fn add(&mut self, kind: u8, message: Option<&[u8]>) {
        let Some(recording) = &mut self.0 else { return };
        match (kind, message) {
            (
                backend::PARAMETER_DESCRIPTION | backend::ROW_DESCRIPTION | backend::DATA_ROW,
                Some(message),
            ) => {
                recording.messages.extend_from_slice(message);
            }
            (backend::NOTICE_RESPONSE, _) | (_, None) => self.0 = None,
            _ => {}
        }
    }

    /// Called at the end of each request that `node` has run. Stores the recorded answer for all sessions of the worker, if the
    /// request has succeeded.
    #[inline(always)]
    pub(crate) fn finish(&mut self, ctx: &mut Ctx<'_>, core: &Core, node: NodeId, request: &Finished) {
        if let Some(recording) = self.0.take()
            && request.is_committed()
        {
            recording.store(ctx, core, node, request);
        }
    }
}

impl Recording {
    /// Stores the answer under its key. The answer to a SET or RESET is completed first, and a description is dropped if it may be
    /// outdated.
    #[inline(never)]
    fn store(mut self, ctx: &mut Ctx<'_>, core: &Core, node: NodeId, request: &Finished) {
        if let Some(name) =
            request.effects().first().and_then(|it| it.query().single()?.kind.deferrable_setting())
        {
            // The server sends no ParameterStatus if its connection had the value already, but the next session may need one. So
            // the message is built from the value that the client has now.
            let mut reported = core.state.parameters().iter();
            if let Some((name, value)) = reported.find(|(it, _)| it.eq_ignore_ascii_case(name.as_bytes())) {
                backend::put_parameter_status(&mut self.messages, name, value);
            }
        } else if self.messages.first() == Some(&backend::PARAMETER_DESCRIPTION) {
            // A standby that has not replayed the latest DDL would describe the old types. The catalog epoch is a number that DDL
            // raises, so the connection must be known to have reached the current one.
            let connection = ctx.pool.peek(core.servers.link(node).pool_slot());
            if connection.and_then(|it| ctx.pool.catalog_changes.epoch_of(it)) != Some(ctx.catalog_epoch()) {
                return;
            }
        }
        ctx.shared.known_answers.insert(self.key, &self.messages);
    }
}

/// Returns the remembered answer to a SET, RESET or SHOW. Returns `None` if a server must run the command: no answer is known yet,
/// or the command changes a reported setting in a way that we cannot imitate, for example within a transaction.
pub(super) fn find_setting(
    ctx: &mut Ctx<'_>,
    core: &Core,
    request: &Decoded<'_>,
    kind: &Kind,
) -> Option<PredictableAnswer> {
    let name = answerable_setting(ctx, core, kind, request.text(), request.is_simple())?;

    // The answer depends on the command, on the previous value of the setting, and on the two settings that decide which
    // messages the client gets and how they are encoded.
    let state = &core.state;
    let gucs = state.gucs();
    let old_value = state.parameters().get(name);
    let context = (gucs.source_of("client_min_messages"), state.parameters().get("client_encoding"));
    let (_, messages) =
        look_up_answer(ctx, core, (request.text(), gucs.source_of(name), old_value, context))?;
    if let Kind::Show(_) = kind {
        return Some(PredictableAnswer::Show(messages));
    }
    let is_change = reported_value(&messages).map(|(_, value)| value) != old_value;
    (!is_change || may_change_reported_value(state, name)).then_some(PredictableAnswer::Set(messages))
}

/// Returns the remembered answer to `Parse Describe Sync` of an unnamed read. Only a read whose types can change through nothing
/// but DDL on its tables qualifies, because the later check would miss a replaced function.
pub(super) fn find_description(
    ctx: &mut Ctx<'_>,
    core: &mut Core,
    request: &Decoded<'_>,
) -> Option<PredictableAnswer> {
    let Protocol::Described { parse, has_describe: true } = &request.protocol else { return None };
    // Within a transaction, a server must see the Parse, because it takes locks and perhaps the snapshot there. And the
    // description contains the OIDs of types, which must be valid on whichever node runs the read.
    if !parse.name.is_empty() || core.state.status() != TxStatus::Idle || !has_equal_oids(ctx) {
        return None;
    }
    if !core.state.cached_route_entry(ctx, &request.query)?.has_lasting_description() {
        return None;
    }
    let prepared = new_statement(ctx, core, &request.query, parse);
    // The ID covers the text, the declared types, and the settings with which the literals are read.
    let (key, messages) =
        look_up_answer(ctx, core, (prepared.id(), core.settings_id()?, ctx.catalog_epoch()))?;
    let prepared = prepared.with_types(described_types(&messages)?).remembered_as(key);
    Some(PredictableAnswer::Description(Rc::new(prepared), messages))
}

/// Returns the key and the messages of the remembered answer to `request`, for this user, database and primary. `request` is
/// everything else on which the answer depends.
///
/// If there is none, the key is left with the client's message, so that [`AnswerRecorder`] records the server's answer.
fn look_up_answer(ctx: &mut Ctx<'_>, core: &Core, request: impl Hash) -> Option<(u64, Rc<[u8]>)> {
    let key = secret_hash(&(request, core.login_id()?, ctx.view.default_node()));
    let known = ctx.shared.known_answers.get(key);
    if known.is_none() {
        ctx.client.message_mut().rare.missing_answer = Some(key);
    }
    Some((key, known?))
}

/// Returns the name and the value in the remembered answer to a SET. That answer is empty unless servers report the setting.
pub(super) fn reported_value(known: &[u8]) -> Option<(&[u8], &[u8])> {
    backend::parameter_status(frame::body(known)).ok()
}
