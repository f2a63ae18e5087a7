//! `PGPOOL SET`: configuration parameters of a single session. RESET ALL, DISCARD ALL and ROLLBACK do not
//! affect them, since those concern the servers.

use std::rc::Rc;

use super::Client;
use super::context::Ctx;
use crate::config::{Config, SessionOverrides, SetError, log_levels};
use crate::log::{self, Levels};
use crate::session::worker::{ActiveConfig, WorkerState};

/// The parameters that a session has set, and the resulting configuration.
pub(crate) struct SessionConfig {
    overrides: SessionOverrides,
    active: ActiveConfig,
    /// Log levels for this client; during its steps, those of the others.
    levels: Option<Levels>,
}

impl SessionConfig {
    fn with_overrides(overrides: SessionOverrides, base: &Config) -> SessionConfig {
        let config = Rc::new(overrides.apply_to(base));
        let levels = Some(log_levels(&config));
        SessionConfig { overrides, active: ActiveConfig::new(config), levels }
    }
}

impl Client {
    /// Returns the configuration of the session.
    #[inline]
    pub(super) fn config<'a>(&'a self, shared: &'a WorkerState) -> &'a ActiveConfig {
        self.config.as_ref().map_or(&shared.common, |session_config| &session_config.active)
    }

    /// Exchanges the log levels of the session with the common ones, before and after each of its steps.
    #[inline]
    pub fn exchange_log_levels(&mut self) {
        if let Some(session_config) = &mut self.config {
            log::exchange_levels(&mut session_config.levels);
        }
    }

    /// Applies a reload of the common configuration, between two steps.
    pub fn on_reload(&mut self, shared: &WorkerState) {
        if let Some(session_config) = self.config.take() {
            self.config = Some(Box::new(SessionConfig::with_overrides(
                session_config.overrides,
                &shared.common.config,
            )));
        }
    }

    /// True if the session has set a parameter.
    #[inline]
    pub(crate) fn has_own_config(&self) -> bool {
        self.config.is_some()
    }
}

impl Ctx<'_> {
    /// Sets a parameter, or resets it without a value; called within a step. The command tag is SET for both.
    pub(crate) fn set_session_parameter(
        &mut self,
        name: &str,
        value: Option<&str>,
        is_privileged: bool,
    ) -> Result<&'static str, SetError> {
        let mut overrides = self.client.config.as_ref().map(|own| own.overrides.clone()).unwrap_or_default();
        overrides.change(name, value, is_privileged)?;
        let config = (!overrides.is_empty())
            .then(|| Box::new(SessionConfig::with_overrides(overrides, &self.shared.common.config)));
        self.replace_session_config(config);
        Ok("SET")
    }

    /// Resets all parameters; called within a step.
    pub(crate) fn reset_session_parameters(&mut self) {
        self.replace_session_config(None);
    }

    /// Lets the rest of the step use another configuration; `None`: the common one.
    fn replace_session_config(&mut self, config: Option<Box<SessionConfig>>) {
        self.client.exchange_log_levels();
        self.client.config = config;
        self.client.exchange_log_levels();
        ActiveConfig { config: self.config, routes: self.routes } = self.client.config(self.shared).clone();
    }
}
