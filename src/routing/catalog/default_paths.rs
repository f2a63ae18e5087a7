//! Notices changes of the defaults of `search_path`. No I/O.
//!
//! A session knows the default of its login. A reload of the server changes it without a message, and after `ALTER ROLE` or
//! `ALTER DATABASE` newer connections of the pool have another one. So with a path that has been replaced as a default, a
//! name stands for its objects in all schemas. That lasts as long as the catalog process, since the sessions may do so.

use std::collections::BTreeSet;

use super::definition::Definition;

/// Returns the default of the server, and sets the path of the loader again. Needs a transaction.
pub(super) const SERVER_SQL: &str =
    "SELECT '', set_config('search_path', NULL, true); SET LOCAL search_path = pg_catalog";

/// Bytes of a path that are compared. Every role can give itself a default of any length, so a longer path always counts as replaced.
pub(super) const MAX_PATH: usize = 8191;

/// Returns the defaults of the database and of the roles, each cut behind [`MAX_PATH`].
pub(super) const ROLES_SQL: &str = "SELECT pg_get_userbyid(nullif(setrole, 0)), substr(setting, 13, 8192) \
    FROM pg_db_role_setting, unnest(setconfig) setting WHERE starts_with(setting, 'search_path=') \
    AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))";

/// Changes with the result of [`ROLES_SQL`].
pub(super) const ROLES_FINGERPRINT_SQL: &str = "(SELECT sum(xmin::text::int8) FROM pg_db_role_setting)";

/// Number of former defaults that are kept with their role. Further ones count for all roles.
const MAX_FORMER: usize = 10_000;

/// Pairs of a role and a path. An empty role stands for all.
pub(super) type Defaults = BTreeSet<(String, String)>;

/// The defaults of one database.
#[derive(Default)]
pub(super) struct DefaultPaths {
    current: Defaults,
    former: Defaults,
}

impl DefaultPaths {
    /// Takes the present defaults; returns whether there are more former ones now.
    pub(super) fn update(&mut self, new: Defaults) -> bool {
        let count = self.former.len();
        for (role, _) in self.current.symmetric_difference(&new) {
            let replaced = self.current.iter().filter(|(owner, _)| owner == role || owner.is_empty());
            let key = if self.former.len() < MAX_FORMER { role.as_str() } else { "" };
            self.former.extend(replaced.map(|(_, path)| (key.to_owned(), path.clone())));
        }
        self.current = new;
        self.former.len() > count
    }

    /// Returns the former defaults as rows for the schema cache.
    pub(super) fn rows(&self) -> Vec<Definition> {
        self.former.iter().cloned().map(|(role, setting)| Definition::FormerPath { role, setting }).collect()
    }
}
