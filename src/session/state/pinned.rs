//! Session state that cannot be restored on another server, besides temporary tables: LISTEN channels,
//! cursors WITH HOLD, advisory locks.
//!
//! Derived from the text of successful statements; what functions do is not visible. In case of doubt the
//! state is assumed to exist: ending a session is safer than losing an advisory lock unnoticed.

use crate::sql::{Advisory, Kind, Statement};

#[derive(Debug, Default)]
pub(in crate::session) struct PinnedState {
    pub(super) objects: PinnedObjects,
    /// Number of advisory locks held, as far as they can be counted. They survive a rollback.
    locks: u64,
    /// There may be more locks than counted.
    uncounted: bool,
    /// Channels on which a shared connection listens for the session, which do not pin it.
    pub(super) shared_channels: Vec<Box<str>>,
}

/// State that a rollback restores.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct PinnedObjects {
    channels: Vec<Box<str>>,
    cursors: Vec<Box<str>>,
}

impl PinnedState {
    /// True if the success of this statement may change the state.
    pub(in crate::session) fn is_changed_by(statement: &Statement) -> bool {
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
    pub(in crate::session) fn note(&mut self, statement: &Statement) {
        if !Self::is_changed_by(statement) {
            return;
        }
        self.note_locks(&statement.advisory);
        let objects = &mut self.objects;
        match &statement.kind {
            Kind::Listen(channel) => add(&mut objects.channels, channel),
            Kind::Declare { name, .. } => add(&mut objects.cursors, name),
            Kind::Unlisten(Some(channel)) => objects.channels.retain(|known| known != channel),
            Kind::CloseCursor(Some(name)) => objects.cursors.retain(|known| known != name),
            Kind::Unlisten(None) => objects.channels.clear(),
            Kind::CloseCursor(None) => objects.cursors.clear(),
            Kind::DiscardAll => {
                *objects = PinnedObjects::default();
                (self.locks, self.uncounted) = (0, false);
            }
            _ => {}
        }
    }

    fn note_locks(&mut self, advisory: &Advisory) {
        if advisory.releases_all {
            (self.locks, self.uncounted) = (0, false);
        }
        self.locks += u64::from(advisory.acquired);
        if advisory.uncounted {
            self.uncounted |= advisory.acquired > 0;
        } else {
            self.locks = self.locks.saturating_sub(u64::from(advisory.released));
        }
    }

    /// Records whether a shared connection listens on the channel.
    pub(in crate::session) fn set_shared(&mut self, channel: &str, is_shared: bool) {
        match is_shared {
            true => add(&mut self.shared_channels, channel),
            false => self.shared_channels.retain(|known| **known != *channel),
        }
    }

    /// Returns the kind of advisory locks, if there are any.
    pub(in crate::session) fn locks(&self) -> Option<&'static str> {
        (self.locks > 0 || self.uncounted).then_some("its advisory locks")
    }
}

impl PinnedObjects {
    /// True if the session listens on the channel.
    pub(super) fn has_channel(&self, channel: &str) -> bool {
        self.channels.iter().any(|known| **known == *channel)
    }

    /// Returns the kind of the objects, if there are any besides these channels.
    pub(super) fn kind(&self, shared_channels: &[Box<str>]) -> Option<&'static str> {
        if !self.channels.iter().all(|channel| shared_channels.contains(channel)) {
            Some("its LISTEN channels")
        } else if !self.cursors.is_empty() {
            Some("its cursors WITH HOLD")
        } else {
            None
        }
    }
}

fn add(names: &mut Vec<Box<str>>, name: &str) {
    if !names.iter().any(|known| **known == *name) {
        names.push(name.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::parse_query;

    fn after(texts: &[&str]) -> Option<&'static str> {
        let mut pinned = PinnedState::default();
        texts.iter().for_each(|text| pinned.note(parse_query(text).single().unwrap()));
        pinned.objects.kind(&[]).or(pinned.locks())
    }

    #[test]
    fn pinned_objects_are_tracked_until_released() {
        let (channels, cursors, locks) =
            (Some("its LISTEN channels"), Some("its cursors WITH HOLD"), Some("its advisory locks"));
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
