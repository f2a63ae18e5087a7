//! The custom settings that a session has had, which decide the server connections that it may use (`pool/defined_settings.rs`).
//!
//! Unlike their values, they survive every rollback and every reset, so they are no part of the session's tracked state.

use super::Client;
use crate::pool::{DefinedSettings, SettingMask};

#[derive(Default)]
pub(super) struct CustomSettings {
    /// Those that the session has really had.
    own: DefinedSettings,
    /// Those for which all code in the database treats NULL and `''` alike (`settings/custom_names.rs`).
    lenient_names: Vec<Box<str>>,
    /// `own`, with one name for all lenient ones.
    usual: DefinedSettings,
    has_passed_connection: bool,
    options_to_return: u64,
}

share_default!(CustomSettings);

impl Client {
    /// Returns the custom settings that the connection for the current message may have, and that it gets.
    #[inline]
    pub(crate) fn defined_settings(&self) -> &DefinedSettings {
        match self.custom_settings.used() {
            None => DefinedSettings::NONE,
            Some(settings) if self.message.connection.needs_own_names => &settings.own,
            Some(settings) => &settings.usual,
        }
    }

    /// Returns the custom settings that the session has really had.
    pub(crate) fn own_settings(&self) -> &DefinedSettings {
        &self.custom_settings.own
    }

    /// Adds a name in lower case; see [`DefinedSettings::add`].
    pub(crate) fn define_setting(&mut self, name: &str) {
        let settings = &mut *self.custom_settings;
        settings.own.add(name);
        settings.usual = if settings.lenient_names.is_empty() {
            settings.own.clone()
        } else {
            settings.own.with_group(&settings.lenient_names)
        };
    }

    #[inline]
    pub(crate) fn lenient_names(&self) -> &[Box<str>] {
        self.custom_settings.used().map_or(&[], |settings| &settings.lenient_names)
    }

    /// True once a schema cache has told the lenient settings.
    #[inline]
    pub(crate) fn knows_lenient_names(&self) -> bool {
        self.knows_lenient_names
    }

    pub(crate) fn set_lenient_names(&mut self, names: Vec<Box<str>>) {
        self.knows_lenient_names = true;
        if names != self.lenient_names() {
            let settings = &mut *self.custom_settings;
            settings.usual = settings.own.with_group(&names);
            settings.lenient_names = names;
        }
    }

    /// Returns the connections that can serve the current message. A login observes nothing, and the first strict statement
    /// exchanges its connection if necessary.
    #[inline]
    pub(crate) fn setting_mask(&self) -> SettingMask {
        let wait = &self.message.connection;
        SettingMask {
            bits: self.defined_settings().bits() | wait.setting_bits,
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
        self.custom_settings.has_passed_connection = true;
    }

    /// True if the custom settings of other sessions have kept the session from using a connection.
    pub(crate) fn has_passed_connection(&self) -> bool {
        self.custom_settings.has_passed_connection
    }

    pub(crate) fn note_passed_connection(&mut self) {
        self.custom_settings.has_passed_connection = true;
    }

    /// Returns the startup options that the session's next connections must log in with (`settings/resets.rs`), as one bit for
    /// each position in `startup_settings`.
    #[inline]
    pub(crate) fn options_to_return(&self) -> u64 {
        self.custom_settings.used().map_or(0, |settings| settings.options_to_return)
    }

    pub(crate) fn set_options_to_return(&mut self, options: u64) {
        if options != self.options_to_return() {
            self.custom_settings.options_to_return = options;
        }
    }
}
