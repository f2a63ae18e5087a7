//! The privileges for `failover_by_sql` without a superuser. `pgbalancer init --print-sql` grants this list, and
//! `bctl doctor --security` compares the role with it.

use std::fmt;

use sql::{quote_code, quote_ident};

/// A privilege of a role. Names are SQL text, as PostgreSQL prints them with `search_path = pg_catalog`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Privilege<'a> {
    /// An attribute of the role, such as `REPLICATION`.
    Attribute(&'a str),
    /// Membership in a role.
    Role(&'a str),
    /// A right on an object, such as `SELECT` on the `TABLE` with this name.
    Object { right: &'a str, kind: &'a str, name: &'a str },
}

/// First major version that can grant ALTER SYSTEM.
pub(super) const FIRST_VERSION: u32 = 15;

/// Each privilege with the first major version that needs it.
pub const PROMOTION: &[(u32, Privilege<'static>)] = &[
    (FIRST_VERSION, execute("pg_promote(boolean,integer)")),
    // Changes of settings, and the check that a reload will succeed.
    (FIRST_VERSION, execute("pg_reload_conf()")),
    (FIRST_VERSION, execute("pg_show_all_file_settings()")),
    (FIRST_VERSION, select("pg_file_settings")),
    // Standbys follow the new primary, and commits wait for the right ones.
    (FIRST_VERSION, alter_system("primary_conninfo")),
    (FIRST_VERSION, alter_system("synchronous_standby_names")),
    // Standbys test whether the primary is alive.
    (FIRST_VERSION, alter_system("wal_receiver_timeout")),
    // An old primary accepts no writes.
    (FIRST_VERSION, alter_system("default_transaction_read_only")),
    (FIRST_VERSION, Privilege::Role("pg_signal_backend")),
    // The rehearsal finds missing lines in pg_hba.conf.
    (FIRST_VERSION, execute("pg_hba_file_rules()")),
    (FIRST_VERSION, select("pg_hba_file_rules")),
    // Replication slots follow the primary.
    (FIRST_VERSION, Privilege::Attribute("REPLICATION")),
    (17, alter_system("synchronized_standby_slots")),
];

/// Returns the privilege to call the function with this signature.
pub const fn execute(name: &str) -> Privilege<'_> {
    Privilege::Object { right: "EXECUTE", kind: "FUNCTION", name }
}

const fn select(name: &str) -> Privilege<'_> {
    Privilege::Object { right: "SELECT", kind: "TABLE", name }
}

const fn alter_system(name: &str) -> Privilege<'_> {
    Privilege::Object { right: "ALTER SYSTEM", kind: "PARAMETER", name }
}

impl fmt::Display for Privilege<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Privilege::Attribute(name) | Privilege::Role(name) => f.write_str(name),
            Privilege::Object { right, kind, name } => write!(f, "{right} ON {kind} {name}"),
        }
    }
}

impl Privilege<'_> {
    /// Returns the statement that gives the privilege to a user.
    pub fn grant_sql(&self, user: &str) -> String {
        match self {
            Privilege::Attribute(name) => format!("ALTER ROLE {} {name};", quote_ident(user)),
            _ => format!("GRANT {self} TO {};", quote_ident(user)),
        }
    }

    /// Returns the statement that takes the privilege from a user.
    pub fn revoke_sql(&self, user: &str) -> String {
        match self {
            Privilege::Attribute(name) => format!("ALTER ROLE {} NO{name};", quote_ident(user)),
            _ => format!("REVOKE {self} FROM {};", quote_ident(user)),
        }
    }
}

impl Privilege<'static> {
    /// Returns a query that has a row if the current user has the privilege, also through another role.
    pub fn test_sql(&self) -> String {
        let test = match self {
            Privilege::Attribute(name) => format!("rol{name}"),
            Privilege::Role(name) => format!("pg_has_role('{name}', 'USAGE')"),
            Privilege::Object { right, kind, name } => format!("has_{kind}_privilege('{name}', '{right}')"),
        };
        format!("SELECT FROM pg_roles WHERE rolname = current_user AND {test}")
    }
}

/// Returns the statements that grant [`PROMOTION`].
pub fn promotion_grants(user: &str) -> String {
    let line = |(version, privilege): &(u32, Privilege<'_>)| match *version {
        FIRST_VERSION => privilege.grant_sql(user) + "\n",
        _ => {
            let body = format!(
                "BEGIN IF current_setting('server_version_num')::int >= {version}0000 THEN\n  {}\nEND IF; END",
                privilege.grant_sql(user)
            );
            format!("DO {};\n", quote_code(&body))
        }
    };
    PROMOTION.iter().map(line).collect()
}
