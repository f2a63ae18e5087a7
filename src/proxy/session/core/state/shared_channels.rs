//! The channels on which a shared connection listens for the session (`session::listen`).
//!
//! After each transaction, the session must know whether these are still the channels that its client listens on. A channel of
//! the client that is not shared pins the session, and a shared one that the client has left must be given up. A session may
//! have 1,000 channels, so the two sets are compared only after one of them has changed.

use std::cell::RefCell;
use std::collections::BTreeSet;

use super::name_set::NameSet;

/// A set of channels.
#[derive(Debug, Default)]
pub(super) struct SharedChannels {
    names: BTreeSet<Box<str>>,
    /// The last argument and result of `count_among`, unless `names` has changed since.
    compared: RefCell<Option<(NameSet, usize)>>,
}

impl SharedChannels {
    pub(super) fn names(&self) -> &BTreeSet<Box<str>> {
        &self.names
    }

    /// Adds or removes a channel.
    pub(super) fn set(&mut self, channel: &str, is_shared: bool) {
        let has_changed =
            if is_shared { self.names.insert(channel.into()) } else { self.names.remove(channel) };
        if has_changed {
            self.compared.take();
        }
    }

    /// Returns how many of the client's `channels` are shared.
    pub(super) fn count_among(&self, channels: &NameSet) -> usize {
        if self.names.is_empty() {
            return 0;
        }
        if let Some((known, count)) = &*self.compared.borrow()
            && known.is_copy_of(channels)
        {
            return *count;
        }
        let count = self.names.iter().filter(|name| channels.contains(name)).count();
        self.compared.replace(Some((channels.clone(), count)));
        count
    }

    /// Removes the channels that are not among the client's `channels`, and returns them.
    pub(super) fn take_unless_among(&mut self, channels: &NameSet) -> Vec<Box<str>> {
        if self.count_among(channels) == self.names.len() {
            return Vec::new();
        }
        self.compared.take();
        self.names.extract_if(.., |name| !channels.contains(name)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::ServerState;
    use crate::pool::visits;
    use sql::{Kind, Statement};
    use state::shm::PinCause;

    fn listen(state: &mut ServerState, channel: &str) {
        state.pinned_mut().note(&Statement::new(Kind::Listen(channel.into())));
    }

    fn with_shared_channels(count: usize) -> ServerState {
        let mut state = ServerState::default();
        for channel in (0..count).map(|number| format!("c{number}")) {
            state.pinned_mut().set_shared(&channel, true);
            listen(&mut state, &channel);
        }
        state
    }

    #[test]
    fn transaction_costs_the_same_with_950_channels_as_with_one() {
        let transaction = |state: &mut ServerState| {
            state.begin();
            assert_eq!(state.pin_on(0, true), None);
            state.end(true);
            assert!(state.take_unused_shared_channels().is_empty());
        };
        let [one, many] = [1, 950].map(|count| {
            let mut state = with_shared_channels(count);
            transaction(&mut state);
            visits::during(|| transaction(&mut state))
        });
        assert_eq!(many, one);
    }

    #[test]
    fn comparison_follows_changes_of_both_sets() {
        let mut state = with_shared_channels(2);
        assert_eq!(state.pin_on(0, true), None);
        listen(&mut state, "own");
        assert_eq!(state.pin_on(0, true), Some(PinCause::Listen));
        state.pinned_mut().set_shared("own", true);
        assert_eq!(state.pin_on(0, true), None);
        state.pinned_mut().note(&Statement::new(Kind::Unlisten(Some("c0".into()))));
        assert_eq!(state.take_unused_shared_channels(), [Box::<str>::from("c0")]);
        state.pinned_mut().set_shared("c1", false);
        assert_eq!(state.pin_on(0, true), Some(PinCause::Listen));
    }
}
