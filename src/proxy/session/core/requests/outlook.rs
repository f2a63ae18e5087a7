//! Tells how the unanswered statements will have changed the session by the time that the server reads the next message.
//!
//! The effects of a request are applied only at its ReadyForQuery. A pipeline may have 30,000 of them before that, and each Parse
//! or Bind among them asks about all earlier ones. So a request keeps an [`Outlook`], a summary that is made at the first question.
//! Each later question adds only the effects that have come since. A single query asks nothing, and has no summary.

use std::cell::{OnceCell, RefCell, RefMut};
use std::collections::HashMap;

use thin_vec::ThinVec;

use super::{PendingEffect, Requests};
use crate::pool::visits;
use crate::session::prepared::statement::may_change_setting;
use base::wire::encoding::ClientEncoding;
use sql::{Kind, SetConfig, Statement};

/// The effects of one request, oldest first. They may only be added at the end.
#[derive(Default)]
pub(super) struct RequestEffects {
    pub(super) list: ThinVec<PendingEffect>,
    outlook: OnceCell<Box<RefCell<Outlook>>>,
}

/// A summary of the first effects of a request.
#[derive(Default)]
struct Outlook {
    /// Number of these effects.
    seen: usize,
    changes_literals: bool,
    /// Literals may also change because a COMMIT or ROLLBACK undoes the settings of the open transaction.
    may_restore_literals: bool,
    /// The last result of `resets_application_name` that is not `None`.
    resets_application_name: Option<bool>,
    /// The last PREPARE of each name: the index of its effect, and its index among the statements of that effect.
    prepares: HashMap<Box<str>, (usize, usize)>,
    encodings: Option<EncodingProgress>,
}

/// What the first effects of a request make of the encodings at its `start`.
#[derive(Clone, Copy)]
struct EncodingProgress {
    start: Encodings,
    seen: usize,
    result: Encodings,
}

/// `client_encoding`, and the value that a rollback restores.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Encodings {
    current: ClientEncoding,
    at_begin: ClientEncoding,
}

impl Encodings {
    #[inline]
    pub(crate) fn new(current: ClientEncoding, at_begin: ClientEncoding) -> Encodings {
        Encodings { current, at_begin }
    }

    /// Follows a statement. The encoding becomes unknown if only the server can tell it, for example after a RESET.
    fn apply(&mut self, statement: &Statement) {
        match &statement.kind {
            Kind::Set { name, value: Some(value), .. } if &**name == "client_encoding" => {
                self.current = ClientEncoding::named(value.to_ascii_uppercase().as_bytes());
            }
            Kind::Set { name, .. } | Kind::Reset { name } if &**name == "client_encoding" => {
                self.current = ClientEncoding::named(b"");
            }
            Kind::ResetAll | Kind::DiscardAll => self.current = ClientEncoding::named(b""),
            Kind::RollbackTo(_) if self.current != self.at_begin => self.current = ClientEncoding::named(b""),
            Kind::Rollback { .. } => self.current = self.at_begin,
            Kind::Begin(_) | Kind::Commit { .. } => self.at_begin = self.current,
            _ => {}
        }
    }
}

impl RequestEffects {
    /// Returns the summary of all effects.
    fn outlook(&self) -> RefMut<'_, Outlook> {
        let mut outlook = self.outlook.get_or_init(Box::default).borrow_mut();
        for index in visits::counted(outlook.seen..self.list.len()) {
            for (at, statement) in self.list[index].query().statements.iter().enumerate() {
                outlook.changes_literals |= may_change_setting(statement, false);
                outlook.may_restore_literals |= may_change_setting(statement, true);
                outlook.resets_application_name =
                    resets_application_name(statement).or(outlook.resets_application_name);
                if let Kind::Prepare { name, .. } = &statement.kind {
                    outlook.prepares.insert(Box::from(&**name), (index, at));
                }
            }
        }
        outlook.seen = self.list.len();
        outlook
    }

    fn encodings_after(&self, start: Encodings) -> Encodings {
        let mut outlook = self.outlook();
        // The start changes if a server reports another encoding.
        let known = outlook.encodings.filter(|known| known.start == start);
        let (seen, mut result) = known.map_or((0, start), |known| (known.seen, known.result));
        for effect in visits::counted(self.list[seen..].iter()) {
            for statement in &effect.query().statements {
                result.apply(statement);
            }
        }
        outlook.encodings = Some(EncodingProgress { start, seen: self.list.len(), result });
        result
    }
}

impl Requests {
    /// Returns the effects of the requests that have any, oldest request first.
    ///
    /// The search begins at the newest request. That is usually the only one with effects, because later statements wait for it
    /// (`must_wait_for_effects`).
    pub(super) fn effects_by_request(&self) -> impl DoubleEndedIterator<Item = &RequestEffects> {
        let mut first = self.queue.len();
        let mut missing = self.effect_count as usize;
        while missing > 0 {
            visits::count();
            first -= 1;
            missing -= self.queue[first].effects.list.len();
        }
        self.queue.range(first..).map(|request| &request.effects).filter(|effects| !effects.list.is_empty())
    }

    /// True if an unanswered statement may change how literals are read. `has_settings_to_undo` is true if an open transaction has
    /// changed settings.
    pub(crate) fn may_change_literals(&self, has_settings_to_undo: bool) -> bool {
        self.effects_by_request().any(|effects| {
            let outlook = effects.outlook();
            outlook.changes_literals || (has_settings_to_undo && outlook.may_restore_literals)
        })
    }

    /// Returns `client_encoding` as it will be after the statements of the last request.
    #[inline]
    pub(crate) fn encoding_after(&self, start: Encodings) -> ClientEncoding {
        match self.queue.back() {
            Some(request) if self.has_effects() => request.effects.encodings_after(start).current,
            _ => start.current,
        }
    }

    /// Returns the last unanswered PREPARE of this name: its effect, and the statement that it prepares.
    pub(crate) fn unanswered_prepare(&self, name: &str) -> Option<(&PendingEffect, &Statement)> {
        self.effects_by_request().rev().find_map(|effects| {
            let (index, at) = *effects.outlook().prepares.get(name)?;
            let effect = &effects.list[index];
            match &effect.query().statements[at].kind {
                Kind::Prepare { inner, .. } => Some((effect, &**inner)),
                _ => None,
            }
        })
    }

    /// Returns what the request that is being answered does last to `application_name`, as [`resets_application_name`] does.
    pub(crate) fn last_application_name_reset(&self) -> Option<bool> {
        self.queue.front()?.effects.outlook().resets_application_name
    }
}

/// Returns `Some(true)` if a statement resets `application_name`, `Some(false)` if it gives it a value, and `None` if it does
/// neither.
pub(crate) fn resets_application_name(statement: &Statement) -> Option<bool> {
    const NAME: &str = "application_name";
    let is_name = |config: &SetConfig| matches!(config, SetConfig::Known { name, .. } if &**name == NAME);
    match &statement.kind {
        Kind::Set { name, value, .. } if &**name == NAME => Some(value.is_none()),
        Kind::Reset { name } if &**name == NAME => Some(true),
        Kind::ResetAll | Kind::DiscardAll => Some(true),
        _ => statement.set_config.iter().any(is_name).then_some(false),
    }
}
