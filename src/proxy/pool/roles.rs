//! Roles of the users, for time limits that are set for a role. Each login to a server refreshes them, but only if
//! such a limit is configured.

use std::collections::HashMap;

use state::config::Config;

/// Returns the roles that the user is a member of, directly or through other roles. Unlike `pg_has_role()`, it returns
/// only memberships that were granted, also for a superuser.
pub(super) const ROLES_SQL: &[u8] = b"WITH RECURSIVE granted(id) AS (\
    SELECT m.roleid FROM pg_catalog.pg_auth_members m JOIN pg_catalog.pg_roles u ON u.oid OPERATOR(pg_catalog.=) m.member \
    WHERE u.rolname OPERATOR(pg_catalog.=) session_user \
    UNION SELECT m.roleid FROM pg_catalog.pg_auth_members m JOIN granted ON granted.id OPERATOR(pg_catalog.=) m.member) \
    SELECT rolname FROM granted JOIN pg_catalog.pg_roles ON oid OPERATOR(pg_catalog.=) id";

/// Known roles by user.
#[derive(Debug, Default)]
pub struct UserRoles {
    /// Set if a configured limit depends on roles.
    pub(super) are_needed: bool,
    by_user: HashMap<String, Vec<String>>,
    has_changed: bool,
}

impl UserRoles {
    /// Applies the configuration.
    pub fn configure(&mut self, config: &Config) {
        self.are_needed = config.has_timeouts_for_roles();
        if !self.are_needed {
            self.by_user = HashMap::new();
        }
    }

    /// Returns the roles of the user; empty if they are not known.
    pub fn of(&self, user: &str) -> &[String] {
        self.by_user.get(user).map_or(&[], Vec::as_slice)
    }

    /// Returns whether roles have changed since the last call. The sessions must then apply the configuration again.
    pub(crate) fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    pub(super) fn set(&mut self, user: &str, mut roles: Vec<String>) {
        roles.sort_unstable();
        if self.of(user) != roles {
            self.by_user.insert(user.to_owned(), roles);
            self.has_changed = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_roles_are_reported() {
        let mut known = UserRoles::default();
        let roles = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        known.set("ann", roles(&["b", "a"]));
        assert!(known.take_change() && !known.take_change());
        known.set("ann", roles(&["a", "b"]));
        known.set("bob", roles(&[]));
        assert!(!known.take_change());
        assert_eq!((known.of("ann").len(), known.of("bob").len()), (2, 0));
        known.configure(&Config::default());
        assert!(known.of("ann").is_empty());
    }
}
