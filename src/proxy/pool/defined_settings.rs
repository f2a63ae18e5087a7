//! Records which custom settings exist on a server connection, and decides which sessions may use it. No I/O.
//!
//! # Problem
//!
//! `current_setting('audit.who', true)` is NULL in a server process that has never had this setting. Once any SET has named it,
//! even a local one that was rolled back, it is an empty string for the life of the process: PostgreSQL keeps the placeholder
//! (`add_placeholder_variable`), and not even DISCARD ALL removes it. An audit trigger with `coalesce(…, session_user)` would then
//! store an empty name for the next session.
//!
//! # Rule
//!
//! Connections and sessions each have a set of [`DefinedSettings`], which only grows. A request that may observe a setting is
//! *strict*: it runs only on a connection whose set is a part of its session's. If none is free, the session opens one, and at a
//! limit an idle connection is closed for it, as for a session with other startup options. Requests such as SET observe nothing,
//! and take any connection (`session/settings/custom_names.rs`).
//!
//! A connection that was opened for a strict request is *reserved*: no request that would add a name gets it. Otherwise the two
//! kinds of sessions would take turns in spoiling and replacing the same connection. For the same reason, a kind that has a
//! connection may replace only those that are a few seconds old (`is_spared` in `limits/eviction.rs`).
//!
//! | Request | Gets a connection with | |
//! |---|---|---|
//! | session A: `SET audit.who = 'ann'` | nothing, and adds `audit.who` | |
//! | session B: `INSERT …` | nothing | a login, since A's connection has the name |
//! | new session C: `SET audit.who = 'cy'` | `audit.who` | B's connection is reserved |
//! | session B: `SELECT version()` | anything | |
//!
//! Queues and other workers compare only a [`SettingMask`], which fits into the class of a connection (`class.rs`). Different sets
//! may have the same mask, so the session compares the sets themselves before it sends its statement.

use std::rc::Rc;

use serde::{Deserialize, Serialize};

use super::class::Class;
use super::{CheckoutRequest, Key, Pool, ServerConn};
use base::types::NodeId;
use state::shm::stable_hash;

/// Stands for the names that only the server knows.
const ANY_NAME: u64 = 0;

/// Number of names above which they are not told apart, because a client can invent any number.
const MAX_NAMES: usize = 64;

/// The custom settings that a session has had, or that may exist on a connection, as sorted hashes of their names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DefinedSettings(Option<Rc<Names>>);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Names {
    hashes: Vec<u64>,
    bits: u16,
}

impl DefinedSettings {
    pub(crate) const NONE: &'static DefinedSettings = &DefinedSettings(None);

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the bits of a [`SettingMask`]: two for each name, and all for unknown names.
    #[inline]
    pub(crate) fn bits(&self) -> u16 {
        self.0.as_ref().map_or(0, |names| names.bits)
    }

    /// Adds a name in lower case. An empty one stands for a name that is computed at run time.
    pub(crate) fn add(&mut self, name: &str) {
        self.add_hash(if name.is_empty() { ANY_NAME } else { stable_hash(&name) });
    }

    /// True if a session with these settings has had the one with this name.
    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.has(if name.is_empty() { ANY_NAME } else { stable_hash(&name) })
    }

    /// Returns these settings with one name in the place of a whole group of names, whether they include any of those or not.
    pub(crate) fn with_group(&self, group: &[Box<str>]) -> DefinedSettings {
        let members: Vec<u64> = group.iter().map(|name| stable_hash(&&**name)).collect();
        let mut result = DefinedSettings::default();
        let others = self.hashes().iter().copied().filter(|hash| !members.contains(hash));
        for hash in others.chain((!members.is_empty()).then(|| stable_hash(&members))) {
            result.add_hash(hash);
        }
        result
    }

    /// True if a session with these settings has had all the `other` ones. Unknown names count as all names.
    #[inline]
    pub(crate) fn includes(&self, other: &DefinedSettings) -> bool {
        other.hashes().iter().all(|hash| self.has(*hash))
    }

    #[inline]
    fn hashes(&self) -> &[u64] {
        self.0.as_ref().map_or(&[], |names| &names.hashes)
    }

    fn has(&self, hash: u64) -> bool {
        self.hashes() == [ANY_NAME] || self.hashes().binary_search(&hash).is_ok()
    }

    fn add_hash(&mut self, hash: u64) {
        if self.has(hash) {
            return;
        }
        let names = if hash == ANY_NAME || self.hashes().len() >= MAX_NAMES {
            Names { hashes: vec![ANY_NAME], bits: u16::MAX }
        } else {
            let mut hashes = [self.hashes(), &[hash]].concat();
            hashes.sort_unstable();
            Names { hashes, bits: self.bits() | (1 << (hash >> 60)) | (1 << ((hash >> 56) & 15)) }
        };
        self.0 = Some(Rc::new(names));
    }
}

/// A summary of the custom settings of a request or of a connection. The default is a request that takes any connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SettingMask {
    /// See [`DefinedSettings::bits`].
    pub bits: u16,
    /// The request is strict, or the connection is reserved.
    pub is_strict: bool,
}

impl SettingMask {
    /// True if a request with this mask may use a connection with the other one.
    #[inline]
    pub(crate) fn may_use(self, connection: SettingMask) -> bool {
        let sees_others = connection.bits & !self.bits != 0;
        // Unknown names are most likely those that the connection has already, if it has any.
        let adds_names = self.bits & !connection.bits != 0 && (self.bits != u16::MAX || connection.bits == 0);
        !((self.is_strict && sees_others) || (connection.is_strict && adds_names))
    }
}

impl ServerConn {
    #[inline]
    pub(crate) fn setting_mask(&self) -> SettingMask {
        // A transaction may have added a name after all. The sessions for which it was opened cannot use it any more then.
        let bits = self.defined_settings.bits();
        SettingMask { bits, is_strict: self.usage.reserved_bits == Some(bits) }
    }

    /// Records that the session which holds this connection may give it any of these settings.
    #[inline]
    pub(crate) fn define_settings(&mut self, settings: &DefinedSettings) {
        if self.defined_settings.includes(settings) {
            return;
        }
        settings.hashes().iter().for_each(|hash| self.defined_settings.add_hash(*hash));
        if self.class != Class::BOUND {
            self.class = self.class.with_settings(self.setting_mask());
        }
    }
}

impl Pool {
    /// True if there are idle connections with this key, but their custom settings keep a strict request from using them.
    pub(crate) fn has_only_unfit_connections(
        &mut self,
        node: NodeId,
        key: &Key,
        request: CheckoutRequest<'_>,
    ) -> bool {
        if !request.setting_mask.is_strict {
            return false;
        }
        let mut has_unfit = false;
        for connection in
            self.connections.iter().filter(|it| it.node == node && it.is_idle() && *it.key == *key)
        {
            if request.setting_mask.may_use(connection.setting_mask()) {
                return false;
            }
            has_unfit = true;
        }
        let (shm, class) = (&self.connections.shm, request.class(key));
        (has_unfit || self.moves.has_usable_elsewhere(shm, node, class.without_settings()))
            && !self.moves.has_usable_elsewhere(shm, node, class)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defined(names: &[&str]) -> DefinedSettings {
        let mut settings = DefinedSettings::default();
        names.iter().for_each(|name| settings.add(name));
        settings
    }

    #[test]
    fn unknown_or_too_many_names_stand_for_all() {
        let [none, one, two, any] = [&[][..], &["a.x"], &["a.y", "a.x"], &["a.x", ""]].map(defined);
        assert!(one.includes(&none) && two.includes(&one) && any.includes(&two) && any.includes(&any));
        assert!(!none.includes(&one) && !one.includes(&two) && !two.includes(&any));
        let mut many = DefinedSettings::default();
        (0..=MAX_NAMES).for_each(|number| many.add(&format!("a.n{number}")));
        assert_eq!(many, any);
    }

    #[test]
    fn strict_request_sees_no_name_and_reserved_connection_gets_none() {
        let mask = |bits, is_strict| SettingMask { bits, is_strict };
        assert!(mask(0, false).may_use(mask(3, true)) && !mask(0, true).may_use(mask(3, false)));
        assert!(mask(3, true).may_use(mask(0, false)) && !mask(3, false).may_use(mask(0, true)));
        assert!(mask(u16::MAX, true).may_use(mask(3, true)) && !mask(u16::MAX, true).may_use(mask(0, true)));
    }
}
