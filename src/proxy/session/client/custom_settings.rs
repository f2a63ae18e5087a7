//! The custom settings that a session has had, which decide the server connections that it may use (`pool/defined_settings.rs`).
//!
//! Unlike their values, they survive every rollback and every reset, so they are no part of the session's tracked state.

use super::Client;
use crate::pool::{DefinedSettings, SettingMask};

impl Client {
    #[inline]
    pub(crate) fn defined_settings(&self) -> &DefinedSettings {
        &self.defined_settings
    }

    /// Adds a name in lower case; see [`DefinedSettings::add`].
    pub(crate) fn define_setting(&mut self, name: &str) {
        self.defined_settings.add(name);
    }

    /// Returns the connections that can serve the current message. A login observes nothing, and the first strict statement
    /// exchanges its connection if necessary.
    #[inline]
    pub(crate) fn setting_mask(&self) -> SettingMask {
        let wait = &self.message.connection;
        SettingMask {
            bits: self.defined_settings.bits() | wait.setting_bits,
            is_strict: !wait.takes_any_names && self.has_logged_in(),
        }
    }

    /// True if the session has had to leave a connection because of the custom settings of other sessions.
    #[inline]
    pub(crate) fn has_met_other_settings(&self) -> bool {
        self.has_met_other_settings
    }

    pub(crate) fn note_other_settings(&mut self) {
        self.has_met_other_settings = true;
    }
}
