//! Session state that cannot be restored on another server, besides the temporary tables that statements name.
//!
//! LISTEN channels, cursors WITH HOLD and advisory locks are tracked by the text of successful statements. All other state
//! is a [`Pin`]. In case of doubt the state is assumed to exist: ending a session is safer than losing a lock unnoticed.

use std::time::Instant;

use super::lock_proof::LockProof;
use super::name_set::NameSet;
use super::shared_channels::SharedChannels;
use base::types::NodeId;
use sql::{Advisory, Kind, SettingGroups, StateChange, Statement, is_path_setting};
use state::shm::PinCause;

/// Number of pins above which settings are not told apart.
const MAX_PINS: usize = 100;

/// State on one server connection that the statements do not show exactly.
#[derive(Debug)]
pub(crate) struct Pin {
    cause: PinCause,
    node: NodeId,
    /// Name of the setting, if it is one and the name is known.
    setting: Box<str>,
    /// Code that has left the state; empty for a statement of the client.
    source: Box<str>,
    /// First request that can remove the state. A RESET in an earlier one may have run before the code.
    removable_from: u64,
    /// The open transaction has reset the setting.
    is_reset: bool,
    /// The pin ends when the server has told the values of the settings.
    is_readable: bool,
}

impl Pin {
    pub(crate) fn new(cause: PinCause, node: NodeId, source: &str) -> Pin {
        Pin {
            cause,
            node,
            setting: Box::default(),
            source: source.into(),
            removable_from: 0,
            is_reset: false,
            is_readable: false,
        }
    }

    /// Returns the pin after a change; `None` if no state is expected.
    pub(crate) fn after(change: &StateChange, node: NodeId, source: &str) -> Option<Pin> {
        let pin = |cause| Pin::new(cause, node, source);
        Some(match change {
            StateChange::Removal | StateChange::Unknown => return None,
            StateChange::Objects => pin(PinCause::SessionObject),
            StateChange::Lock => pin(PinCause::AdvisoryLock),
            StateChange::Setting(name) => Pin { setting: name.clone(), ..pin(PinCause::Setting) },
            StateChange::AnySetting => pin(PinCause::UnknownState),
            StateChange::Process => pin(PinCause::ProcessState),
        })
    }

    /// Returns the pin for code in a request that may still be outstanding.
    pub(crate) fn of_request(self, request: u64) -> Pin {
        Pin { removable_from: request + 1, ..self }
    }

    /// Returns the pin for settings that are read from the server after the transaction.
    pub(crate) fn until_read(self) -> Pin {
        Pin { is_readable: true, ..self }
    }

    /// Returns the text for reports.
    pub(super) fn describe(&self) -> Option<String> {
        self.cause.describe(&self.detail())
    }

    fn detail(&self) -> String {
        let parts = [&*self.setting, &*self.source];
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ")
    }

    /// True if the server cannot tell whether the state exists. Such state may change the result of any read.
    fn is_hidden(&self) -> bool {
        matches!(self.cause, PinCause::Setting | PinCause::UnknownState | PinCause::ProcessState)
    }
}

#[derive(Debug, Default)]
pub(crate) struct PinnedState {
    pub(super) objects: PinnedObjects,
    pins: Vec<Pin>,
    /// Number of advisory locks held, as far as they can be counted. They survive a rollback.
    locks: u64,
    /// There may be more locks than counted.
    uncounted: bool,
    lock_proof: LockProof,
    kept_tables: Option<(u64, Instant)>,
    /// The server has reported state while the tracked state pinned the session. It may outlast that.
    has_masked_state: bool,
    /// Channels on which a shared connection listens for the session, which do not pin it.
    pub(super) shared_channels: SharedChannels,
}

share_default!(PinnedState);

/// State that a rollback restores.
#[derive(Debug, Default, Clone)]
pub(super) struct PinnedObjects {
    channels: NameSet,
    cursors: NameSet,
}

impl PinnedState {
    /// True if the success of this statement may change the state.
    pub(crate) fn is_changed_by(statement: &Statement) -> bool {
        statement.advisory != Advisory::default()
            || matches!(
                statement.kind,
                Kind::Listen(_)
                    | Kind::Unlisten(_)
                    | Kind::Declare { hold: true, .. }
                    | Kind::CloseCursor(_)
                    | Kind::DiscardAll
            )
    }

    /// Records a successful statement.
    pub(crate) fn note(&mut self, statement: &Statement) {
        if !Self::is_changed_by(statement) {
            return;
        }
        self.note_locks(&statement.advisory);
        let objects = &mut self.objects;
        match &statement.kind {
            Kind::Listen(channel) => objects.channels.insert(channel),
            Kind::Declare { name, .. } => objects.cursors.insert(name),
            Kind::Unlisten(Some(channel)) => objects.channels.remove(channel),
            Kind::CloseCursor(Some(name)) => objects.cursors.remove(name),
            Kind::Unlisten(None) => objects.channels = NameSet::default(),
            Kind::CloseCursor(None) => objects.cursors = NameSet::default(),
            Kind::DiscardAll => {
                *objects = PinnedObjects::default();
                self.clear_locks();
            }
            _ => {}
        }
    }

    /// True if there are cursors WITH HOLD.
    pub(crate) fn has_cursors(&self) -> bool {
        self.objects.cursors.count() > 0
    }

    /// Records a Close message.
    pub(crate) fn close_cursor(&mut self, name: &str) {
        self.objects.cursors.remove(name);
    }

    /// Records whether the call of a successful statement has taken or released its lock. `None`: that is unknown, and
    /// `note` has counted the calls in the text.
    pub(crate) fn note_lock_result(&mut self, call: Advisory, has_worked: Option<bool>) {
        if has_worked == Some(true) {
            self.note_locks(&Advisory { uncounted: false, ..call });
        }
        self.lock_proof.note_success(call, has_worked);
    }

    fn note_locks(&mut self, advisory: &Advisory) {
        if advisory.releases_all {
            self.clear_locks();
        }
        self.locks += u64::from(advisory.acquired);
        if advisory.uncounted {
            self.uncounted |= advisory.acquired > 0;
        } else {
            self.locks = self.locks.saturating_sub(u64::from(advisory.released));
        }
    }

    /// Records whether a shared connection listens on the channel.
    pub(crate) fn set_shared(&mut self, channel: &str, is_shared: bool) {
        self.shared_channels.set(channel, is_shared);
    }

    /// Removes the shared channels on which the session does not listen, and returns them.
    pub(super) fn take_unused_shared_channels(&mut self) -> Vec<Box<str>> {
        self.shared_channels.take_unless_among(&self.objects.channels)
    }

    /// Returns the cause if statements have taken advisory locks.
    pub(crate) fn locks(&self) -> Option<PinCause> {
        (self.locks > 0 || self.uncounted).then_some(PinCause::AdvisoryLock)
    }

    /// Records that the server has no advisory locks.
    fn clear_locks(&mut self) {
        self.locks = 0;
        self.uncounted = false;
        self.lock_proof.clear();
    }

    pub(crate) fn lock_proof(&mut self) -> &mut LockProof {
        &mut self.lock_proof
    }

    /// Records whether the primary has reported advisory locks.
    pub(crate) fn note_found_locks(&mut self, has_locks: bool) {
        self.lock_proof.note_answer(has_locks);
        if !has_locks {
            self.clear_locks();
        }
    }

    /// Records whether the primary has reported state that has no pin of its own.
    pub(crate) fn set_masked(&mut self, is_masked: bool) {
        self.has_masked_state = is_masked;
    }

    /// True if statements of the client have made all of this state, so that the end of a channel or a cursor needs no
    /// internal query.
    pub(crate) fn is_all_tracked(&self) -> bool {
        self.pins.is_empty() && !self.has_masked_state
    }

    /// Adds a pin, or renews an equal one.
    pub(super) fn add(&mut self, mut pin: Pin) {
        if self.pins.len() >= MAX_PINS && pin.cause == PinCause::Setting {
            pin = Pin { cause: PinCause::UnknownState, setting: Box::default(), is_readable: false, ..pin };
        }
        match self
            .pins
            .iter_mut()
            .find(|it| (it.cause, it.node, &it.setting) == (pin.cause, pin.node, &pin.setting))
        {
            Some(known) => {
                *known = Pin {
                    removable_from: known.removable_from.max(pin.removable_from),
                    is_readable: known.is_readable && pin.is_readable,
                    ..pin
                }
            }
            None => self.pins.push(pin),
        }
    }

    /// Replaces the pins on a node that its server can report.
    pub(crate) fn set_found(&mut self, node: NodeId, causes: &[PinCause], source: &str) {
        self.pins.retain(|pin| pin.node != node || pin.is_hidden() || causes.contains(&pin.cause));
        for cause in causes {
            if !self.causes_on(node).any(|known| known == *cause) {
                self.pins.push(Pin::new(*cause, node, source));
            }
        }
    }

    /// Returns the settings on a node that its server is to tell; an empty name stands for any.
    pub(crate) fn unread_settings(&self, node: NodeId) -> impl Iterator<Item = &str> {
        self.pins.iter().filter(move |pin| pin.is_readable && pin.node == node).map(|pin| &*pin.setting)
    }

    /// Removes the pins of `unread_settings`.
    pub(crate) fn end_unread_settings(&mut self, node: NodeId) {
        self.pins.retain(|pin| !pin.is_readable || pin.node != node);
    }

    /// True if the node has state that only its server can declare as ended.
    pub(crate) fn has_found_state(&self, node: NodeId) -> bool {
        self.pins.iter().any(|pin| pin.node == node && !pin.is_hidden())
    }

    /// True if reads need the connection that has the state.
    pub(super) fn has_hidden_state(&self) -> bool {
        self.pins.iter().any(Pin::is_hidden)
    }

    /// Returns the groups of the settings that only a server knows.
    pub(super) fn hidden_settings(&self) -> SettingGroups {
        let of_pin = |pin: &Pin| match pin.cause {
            PinCause::Setting if !pin.setting.is_empty() => SettingGroups::of(&pin.setting),
            PinCause::Setting | PinCause::ProcessState => SettingGroups::OTHER,
            PinCause::UnknownState => SettingGroups::ALL,
            _ => SettingGroups::NONE,
        };
        self.pins.iter().fold(SettingGroups::NONE, |all, pin| all | of_pin(pin))
    }

    /// True if only a server knows `search_path` or the role.
    pub(super) fn may_hide_path(&self) -> bool {
        self.pins.iter().any(|pin| match pin.cause {
            PinCause::Setting => pin.setting.is_empty() || is_path_setting(&pin.setting),
            cause => cause == PinCause::UnknownState,
        })
    }

    pub(super) fn has_pins(&self) -> bool {
        !self.pins.is_empty()
    }

    /// Returns the next request and the time when the session last had to keep its temporary tables.
    pub(crate) fn kept_tables(&self) -> Option<(u64, Instant)> {
        self.kept_tables
    }

    pub(crate) fn set_kept_tables(&mut self, kept: Option<(u64, Instant)>) {
        self.kept_tables = kept;
    }

    /// True if any node has a pin with this cause.
    pub(crate) fn has(&self, cause: PinCause) -> bool {
        self.pins.iter().any(|pin| pin.cause == cause)
    }

    pub(super) fn causes_on(&self, node: NodeId) -> impl Iterator<Item = PinCause> {
        self.pins.iter().filter(move |pin| pin.node == node).map(|pin| pin.cause)
    }

    /// Returns the setting and the code of the first pin with this cause.
    pub(crate) fn detail(&self, cause: PinCause) -> String {
        self.pins.iter().find(|pin| pin.cause == cause).map(Pin::detail).unwrap_or_default()
    }

    /// Records a successful SET, RESET or DISCARD ALL of this request.
    pub(crate) fn note_reset(&mut self, kind: &Kind, request: u64) {
        for pin in self.pins.iter_mut().filter(|pin| pin.removable_from <= request) {
            pin.is_reset |= match kind {
                Kind::Set { name, local: false, .. } | Kind::Reset { name } => pin.setting == *name,
                Kind::ResetAll => {
                    pin.cause == PinCause::Setting
                        && !matches!(&*pin.setting, "role" | "session_authorization")
                }
                _ => *kind == Kind::DiscardAll && pin.cause != PinCause::ProcessState,
            };
        }
    }

    /// Ends the pins that a committed transaction has reset. A rollback brings their state back.
    pub(super) fn end_resets(&mut self, committed: bool) {
        self.pins.retain_mut(|pin| !(std::mem::take(&mut pin.is_reset) && committed));
    }
}

impl PinnedObjects {
    /// True if the session listens on the channel.
    pub(super) fn has_channel(&self, channel: &str) -> bool {
        self.channels.contains(channel)
    }

    pub(super) fn count(&self) -> usize {
        self.channels.count() + self.cursors.count()
    }

    /// Returns the kind of the objects, if there are any besides these channels.
    pub(super) fn kind(&self, shared_channels: &SharedChannels) -> Option<PinCause> {
        if shared_channels.count_among(&self.channels) < self.channels.count() {
            Some(PinCause::Listen)
        } else if self.cursors.count() > 0 {
            Some(PinCause::Cursor)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sql::parse_query;

    fn after(texts: &[&str]) -> Option<PinCause> {
        let mut pinned = PinnedState::default();
        for text in texts.iter() {
            pinned.note(parse_query(text).single().unwrap());
        }
        pinned.objects.kind(&pinned.shared_channels).or(pinned.locks())
    }

    #[test]
    fn pinned_objects_are_tracked_until_released() {
        let channels = Some(PinCause::Listen);
        let cursors = Some(PinCause::Cursor);
        let locks = Some(PinCause::AdvisoryLock);
        let lock = "SELECT pg_advisory_lock(1)";
        let cursor = "DECLARE c CURSOR WITH HOLD FOR SELECT 1";
        for (texts, held) in [
            (&["SELECT 1"][..], None),
            (&["LISTEN a"], channels),
            (&["LISTEN a", "UNLISTEN b"], channels),
            (&["LISTEN a", "LISTEN a", "UNLISTEN a"], None),
            (&["LISTEN a", "LISTEN b", "UNLISTEN *"], None),
            (&["LISTEN a", "DISCARD ALL"], None),
            (&["DECLARE c CURSOR FOR SELECT 1"], None),
            (&[cursor], cursors),
            (&[cursor, "CLOSE d"], cursors),
            (&[cursor, "CLOSE c"], None),
            (&[cursor, "CLOSE ALL"], None),
            (&[cursor, "DISCARD ALL"], None),
            (&[lock], locks),
            (&[lock, lock, "SELECT pg_advisory_unlock(1)"], locks),
            (&[lock, "SELECT pg_advisory_unlock(1)"], None),
            (&[lock, lock, "SELECT pg_advisory_unlock_all()"], None),
            (&[lock, "DISCARD ALL"], None),
            (&[lock, "SELECT pg_advisory_unlock(n) FROM t"], locks),
            (&["SELECT pg_advisory_lock(n) FROM t", "SELECT pg_advisory_unlock(1)"], locks),
            (&["SELECT pg_advisory_lock(n) FROM t", "SELECT pg_advisory_unlock_all()"], None),
        ] {
            assert_eq!(after(texts), held, "{texts:?}");
        }
    }
}
