//! User, password and time limits with which the checks log in to a node.

use std::time::Duration;

use auth::pgclient::client::Limits;
use auth::pool_passwd::{PoolPasswd, Secret};
use state::config::{Backend, Config};

/// Time limit if the configuration has 0 (none): an attempt must end some time.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// Time for which a check keeps no connection after a client has needed its place.
pub(crate) const GIVE_WAY_TIME: Duration = Duration::from_secs(60);

/// Password of a user: the parameter if it is set, otherwise the entry in pool_passwd.
pub(crate) fn secret(passwords: &PoolPasswd, user: &str, parameter: &str) -> Option<Secret> {
    passwords.secret(user, parameter)
}

/// Returns the time limits for a login to a node. The queries after it have `whole` again.
pub(crate) fn limits(config: &Config, backend: &Backend) -> Limits {
    let finite = |limit: Option<Duration>| limit.map_or(MAX_TIMEOUT, |limit| limit.min(MAX_TIMEOUT));
    Limits {
        connect: finite(*config.connect_timeout.get(backend.id)),
        whole: finite(config.login_timeout(backend.id)),
    }
}

/// Returns the users of the checks with their passwords, each once.
pub(crate) fn check_users(config: &Config, passwords: &PoolPasswd) -> Vec<(String, Option<Secret>)> {
    let mut users = vec![
        (&config.sr_check_user, &config.sr_check_password),
        (config.health_check_user.get(0), config.health_check_password.get(0)),
    ];
    users.retain(|(user, _)| !user.is_empty());
    users.dedup_by_key(|(user, _)| *user);
    users.into_iter().map(|(user, password)| (user.clone(), secret(passwords, user, password))).collect()
}
