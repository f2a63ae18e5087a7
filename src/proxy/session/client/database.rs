//! The row of a session in the table of databases.

use std::rc::Rc;

use super::{Client, Ctx, Stage};
use crate::pool::Key;
use crate::session::worker_state::WorkerState;
use admin::pgbouncer::CONSOLE;
use state::config::{Config, DatabaseTarget};

/// True if the database is the console: otherwise it is an ordinary one.
pub(crate) fn is_console(config: &Config, database: &str) -> bool {
    database == CONSOLE && config.has_console()
}

impl Ctx<'_> {
    /// Gives a new session the configuration for the name that it asks for; returns what the name stands for.
    pub(crate) fn select_database(&mut self, name: &str, user: &str) -> DatabaseTarget {
        let row = if is_console(&self.config, name) { None } else { self.config.find_database(name) };
        let target = self.client.database_target(&self.config, row, name, user);
        self.use_database_row(row, user, target.is_read_only);
        target
    }

    /// Returns the error message if the table of databases lacks the name that the client has asked for.
    pub(crate) fn unknown_database_error(&self) -> Option<String> {
        (self.config.has_database_table() && self.config.database_row.is_none())
            .then(|| format!("no such database: {}", self.client.key().database))
    }

    /// Returns the error message if an operator has disabled this database.
    pub(crate) fn disabled_database_error(&self, name: &str) -> Option<String> {
        let hold = self.view.hold_of(name).filter(|hold| hold.is_disabled);
        hold.map(|_| format!("database does not allow connections: {name}"))
    }

    /// Lets an authenticated client log in to the servers as `database_user`, if that is set.
    pub(crate) fn assume_server_user(&mut self) {
        let key = Rc::clone(self.client.key());
        let Some(user) = key.target.user.clone() else { return };
        self.client.credentials.own_user = Some(key.user.as_str().into());
        self.client.identity.key = self.pool.known.keys.share(Rc::new(Key { user, ..Key::clone(&key) }));
        self.client.load_server_password(self.shared);
    }
}

impl Client {
    /// Returns the name with which the client has logged in. That in its key is the user on the servers.
    pub(crate) fn user(&self) -> &str {
        self.credentials.own_user.as_deref().unwrap_or(&self.key().user)
    }

    /// True if the client has logged in with this name, or has it on the servers.
    pub(crate) fn has_user(&self, name: &str) -> bool {
        let on_servers = self.key().target.user.as_deref();
        self.user() == name || on_servers == Some(name)
    }

    /// True if the servers see `database_user` instead of the client's user.
    pub(crate) fn has_fixed_user(&self) -> bool {
        self.key().target.user.is_some()
    }

    /// Applies a reload, between two steps. If its database has become another one, the session keeps its former
    /// configuration, and ends after its transaction.
    pub(crate) fn on_reload(&mut self, shared: &mut WorkerState) {
        let config = &shared.common.config;
        let key = self.key();
        let is_in_console = self.stage.map_or(is_console(config, &key.database), |it| it == Stage::Console);
        let needs_row = config.has_database_table() && !key.database.is_empty() && !is_in_console;
        let row = if needs_row { config.find_database(&key.database) } else { None };
        self.is_outdated = (needs_row && row.is_none())
            || self.database_target(config, row, &key.database, self.user()) != key.target;
        shared.ends_sessions |= self.is_outdated;
        if !self.is_outdated {
            self.reload_config(shared, row);
            self.update_view(shared);
            self.load_server_password(shared);
        }
    }

    /// Returns what a name stands for on the port of this client. The name is empty before the startup packet.
    fn database_target(&self, config: &Config, row: Option<usize>, name: &str, user: &str) -> DatabaseTarget {
        let mut target = config.database_target(row, name);
        if let Some(shares) = config.user_pool_mode(row, user).map(|mode| config.shares_connections_in(mode))
        {
            target.shares_connections = (shares != config.shares_connections()).then_some(shares);
        }
        target.is_read_only |= self.has_read_only_port && !name.is_empty() && !is_console(config, name);
        target
    }

    /// True if a reload has removed the database of the session, or changed what it stands for.
    pub(crate) fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Replaces the credentials of the client with those of `database_user`.
    fn load_server_password(&mut self, shared: &WorkerState) {
        let config = &self.endpoint(shared).config;
        let Some(row) = config.database_row else { return };
        if self.credentials.own_user.is_none() {
            return;
        }
        let user = &self.key().user;
        let password = config.database_password.get(row);
        // The user itself may have given a SCRAM proof, which pool_passwd cannot replace.
        if self.user() != user || !password.is_empty() {
            let secret = shared.auth.passwords.secret(user, password);
            self.replace_credentials(secret);
        }
    }
}
