//! `PGPOOL SET`: configuration parameters of a single session. RESET ALL, DISCARD ALL and ROLLBACK do not
//! affect them, since those concern the servers.

use std::rc::Rc;

use super::console::ConsoleState;
use crate::config::{Config, SessionOverrides, SetError, log_levels};
use crate::log::{self, Levels};
use crate::session::Session;
use crate::session::context::{ActiveConfig, Ctx, WorkerState};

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

impl ConsoleState {
    /// Returns the configuration of the session.
    #[inline]
    pub(crate) fn config<'a>(&'a self, shared: &'a WorkerState) -> &'a ActiveConfig {
        self.config.as_ref().map_or(&shared.common, |session_config| &session_config.active)
    }
}

impl Session {
    /// Exchanges the log levels of the session with the common ones, before and after each of its steps.
    #[inline]
    pub fn exchange_log_levels(&mut self) {
        if let Some(session_config) = self.console.used_mut().and_then(|console| console.config.as_mut()) {
            log::exchange_levels(&mut session_config.levels);
        }
    }

    /// Applies a reload of the common configuration, between two steps.
    pub fn on_reload(&mut self, shared: &WorkerState) {
        self.load_redirect_preference(&shared.common.routes);
        if let Some(session_config) = self.console.used_mut().and_then(|console| console.config.take()) {
            self.console.config = Some(Box::new(SessionConfig::with_overrides(
                session_config.overrides,
                &shared.common.config,
            )));
        }
    }

    /// Sets a parameter, or resets it without a value; called within a step. The command tag is SET for both.
    pub(crate) fn set_session_parameter(
        &mut self,
        ctx: &mut Ctx<'_>,
        name: &str,
        value: Option<&str>,
    ) -> Result<&'static str, SetError> {
        let mut overrides = self.console.config.as_ref().map(|own| own.overrides.clone()).unwrap_or_default();
        overrides.change(name, value, self.admin_context(ctx).is_privileged())?;
        let config = (!overrides.is_empty())
            .then(|| Box::new(SessionConfig::with_overrides(overrides, &ctx.shared.common.config)));
        self.replace_session_config(ctx, config);
        Ok("SET")
    }

    /// Resets all parameters; called within a step.
    pub(crate) fn reset_session_parameters(&mut self, ctx: &mut Ctx<'_>) {
        self.replace_session_config(ctx, None);
    }

    /// Lets the rest of the step use another configuration; `None`: the common one.
    fn replace_session_config(&mut self, ctx: &mut Ctx<'_>, config: Option<Box<SessionConfig>>) {
        self.exchange_log_levels();
        self.console.config = config;
        self.exchange_log_levels();
        ActiveConfig { config: ctx.config, routes: ctx.routes } = self.console.config(ctx.shared).clone();
    }
}
