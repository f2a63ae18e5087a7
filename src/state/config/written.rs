//! The values that the files set, and the defaults that follow from them.
//!
//! Many defaults depend on other parameters, above all on `profile`. A start derives them from the files alone. A reload must
//! derive them from the running values of the parameters that need a restart. Otherwise `profile = recommended` would give
//! session pooling, which stays until the restart, the small pool that is meant for transaction pooling.

use std::collections::HashMap;

use super::param::{Change, Param};
use super::table::PARAMETERS;
use super::{ClusteringMode, Config, FilePosition, Profile, ReadAfterWrite};

/// The last line that sets each parameter, by name and node number.
pub(super) type Places = HashMap<(&'static str, Option<usize>), FilePosition>;

/// A configuration without the defaults that depend on other parameters.
#[derive(Clone, Debug)]
pub(super) struct Written {
    pub(super) config: Config,
    pub(super) places: Places,
    /// Parameters that have a value without a line, for example from the main file of the service.
    pub(super) inherited: Vec<&'static str>,
}

impl Written {
    /// Returns where a parameter was set last.
    pub(super) fn place(&self, name: &'static str) -> Option<&FilePosition> {
        self.places.get(&(name, None))
    }

    pub(super) fn is_set(&self, name: &'static str) -> bool {
        self.place(name).is_some() || self.inherited.contains(&name)
    }

    /// Returns the configuration with all defaults.
    pub(super) fn complete(&self) -> Config {
        let mut config = self.config.clone();
        for param in PARAMETERS.iter().filter(|param| !self.is_set(param.name)) {
            if let Some(value) = param.profile_value(&config) {
                (param.field_mut)(&mut config).set(None, Some(value));
            }
        }
        if config.profile == Profile::Recommended && !self.is_set("health_check_user") {
            config.borrow_replication_check_password();
        }
        config.borrow_health_check_login(self.is_set("sr_check_database"));
        config.names_clear_text_auth = self.is_set("allow_clear_text_frontend_auth");
        config.follows_instances = !self.is_set("read_after_write")
            && config.read_after_write == ReadAfterWrite::Global
            && config.backend_clustering_mode == ClusteringMode::StreamingReplication;
        config.has_commit_readers = config.shares_writes();
        config
    }

    /// As [`Written::complete`], if the files had `profile = recommended`.
    pub(super) fn complete_as_recommended(&self) -> Config {
        let mut written = self.clone();
        written.config.profile = Profile::Recommended;
        written.complete()
    }

    /// As [`Written::complete`], with the running value of each parameter that needs a restart.
    pub(super) fn complete_until_restart(&self, running: &Config) -> Config {
        let mut written = self.clone();
        written.config.base_dir.clone_from(&running.base_dir);
        for param in PARAMETERS.iter().filter(|param| param.change == Change::Init) {
            written.inherit(param, running);
        }
        let mut config = written.complete();
        // The files may leave `auth_user` to a profile that is not running yet, and the query cannot run without a user.
        if config.auth_user.is_empty() {
            config.auth_query.clear();
        }
        config
    }

    /// Takes all values of a parameter from another configuration.
    fn inherit(&mut self, param: &'static Param, source: &Config) {
        let from = (param.field)(source);
        let to = (param.field_mut)(&mut self.config);
        for id in to.ids() {
            to.set(Some(id), None);
        }
        for id in from.ids().into_iter().map(Some).chain([None]) {
            to.set(id, Some(from.get(id)));
        }
        self.inherited.push(param.name);
    }
}
