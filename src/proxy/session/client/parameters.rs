//! `PGPOOL SET`: configuration parameters of a single session. RESET ALL, DISCARD ALL and ROLLBACK do not
//! affect them, since those concern the servers.

use std::rc::Rc;

use super::Client;
use super::context::Ctx;
use crate::session::worker_state::{Endpoint, WorkerState};
use base::log::{self, Levels};
use state::config::{SessionOverrides, SetError, log_levels};

/// The parameters that a session has set, and the resulting configuration.
pub(crate) struct SessionConfig {
    overrides: SessionOverrides,
    /// Endpoint of its row in the table of databases.
    of_database: Option<Endpoint>,
    /// The endpoint with the overrides.
    pub(super) active: Endpoint,
    /// Log levels for this client; during its steps, those of the others.
    levels: Option<Levels>,
}

impl SessionConfig {
    /// Returns `None` if the common configuration applies.
    fn new(
        overrides: SessionOverrides,
        of_database: Option<Endpoint>,
        common: &Endpoint,
    ) -> Option<Box<SessionConfig>> {
        let (active, levels) = if overrides.is_empty() {
            (of_database.clone()?, None)
        } else {
            let base = of_database.as_ref().unwrap_or(common);
            let config = overrides.apply_to(&base.config);
            let levels = log_levels(&config);
            (Endpoint::new(Rc::new(config), base.nodes), Some(levels))
        };
        Some(Box::new(SessionConfig { overrides, of_database, active, levels }))
    }
}

impl Client {
    /// Returns the endpoint of the session.
    #[inline]
    pub(super) fn endpoint<'a>(&'a self, shared: &'a WorkerState) -> &'a Endpoint {
        self.config.as_ref().map_or(&shared.common, |session_config| &session_config.active)
    }

    /// Exchanges the log levels of the session with the common ones, before and after each of its steps.
    #[inline]
    pub(crate) fn exchange_log_levels(&mut self) {
        if let Some(session_config) = &mut self.config {
            log::exchange_levels(&mut session_config.levels);
        }
    }

    /// Applies the reloaded configuration with this row of the table of databases.
    pub(super) fn reload_config(&mut self, shared: &mut WorkerState, row: Option<usize>) {
        let overrides = self.config.as_ref().map(|own| own.overrides.clone()).unwrap_or_default();
        let of_database = shared.endpoint(row, self.user(), self.is_read_only());
        self.config = SessionConfig::new(overrides, of_database, &shared.common);
    }

    /// True if the session has set a parameter.
    #[inline]
    pub(crate) fn has_own_config(&self) -> bool {
        self.config.as_ref().is_some_and(|own| !own.overrides.is_empty())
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
        self.replace_overrides(overrides);
        Ok("SET")
    }

    /// Resets all parameters; called within a step.
    pub(crate) fn reset_session_parameters(&mut self) {
        self.replace_overrides(SessionOverrides::default());
    }

    /// Gives a new session the configuration of this row of the table of databases.
    pub(super) fn use_database_row(&mut self, row: Option<usize>, user: &str, is_read_only: bool) {
        let of_database = self.shared.endpoint(row, user, is_read_only);
        self.replace_session_config(SessionConfig::new(
            SessionOverrides::default(),
            of_database,
            &self.shared.common,
        ));
    }

    fn replace_overrides(&mut self, overrides: SessionOverrides) {
        let of_database = self.client.config.as_ref().and_then(|own| own.of_database.clone());
        self.replace_session_config(SessionConfig::new(overrides, of_database, &self.shared.common));
    }

    /// Lets the rest of the step use another configuration; `None`: the common one.
    fn replace_session_config(&mut self, config: Option<Box<SessionConfig>>) {
        self.client.exchange_log_levels();
        self.client.config = config;
        self.client.exchange_log_levels();
        Endpoint { config: self.config, routes: self.routes, .. } = self.client.endpoint(self.shared).clone();
    }
}
