//! Computes the statements that turn the settings of one shared pool into those of another one. No I/O.
//!
//! A shared pool has the connections of the sessions that have the same user and database, and have run the same SET commands. With
//! these statements, a session can take a connection of another shared pool without DISCARD ALL, which would drop its plans.

use std::rc::Rc;

use sql::may_need_privilege;

/// Removes all settings. Unlike DISCARD ALL it keeps the plans.
pub(crate) const RESET_SQL: &str = "RESET SESSION AUTHORIZATION; RESET ROLE; RESET ALL";

/// Removes all settings, and also all prepared statements.
pub(crate) const DISCARD_SQL: &str = "DISCARD ALL";

/// A statement that a connection has run to get the settings of its sessions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct Setting {
    /// In lower case; `reset all` and `discard all` for these commands.
    pub name: Rc<str>,
    pub sql: Rc<str>,
    /// Standbys reject the statement, so it is left out here. A session sends it to the primary each time it takes a connection.
    pub is_primary_only: bool,
    /// For a role, the catalog epoch (a number that DDL raises) in which the session has assumed it: the name may belong to another
    /// role later.
    pub epoch: u64,
}

/// Returns the statements for a connection that has run `from`, and must be like one that has run `to`. `connect_query` is
/// `database_connect_query`, which must run again after a reset.
pub(super) fn settings_change(from: &[Setting], to: &[Setting], connect_query: Option<&str>) -> Vec<Rc<str>> {
    let common = from.iter().zip(to).take_while(|(old, new)| old == new).count();
    let old = &from[common..];
    let new = &to[common..];
    let is_gone = |it: &&Setting| !new.iter().any(|new| new.name == it.name && !new.is_primary_only);
    // The role decides which of the other statements are allowed, and RESET would not restore what `connect_query` has set.
    let affects_others =
        |it: &Setting| matches!(&*it.name, "role" | "session_authorization" | "reset all" | "discard all");
    // Unlike the RESET of one setting, RESET ALL needs no privilege.
    let needs_reset_all = |it: &Setting| connect_query.is_some() || may_need_privilege(&it.name);
    // A connection without settings is as it was after its login, and a reset would undo a login trigger.
    let starts_anew = !from.is_empty()
        && (old.iter().chain(new).any(affects_others) || old.iter().filter(is_gone).any(needs_reset_all));
    let (mut statements, missing): (Vec<Rc<str>>, Vec<&Setting>) = if starts_anew {
        ([RESET_SQL].into_iter().chain(connect_query).map(Rc::from).collect(), to.iter().collect())
    } else {
        let reset = |it: &Setting| format!("RESET {}", sql::quote_ident(&it.name)).into();
        (old.iter().filter(is_gone).map(reset).collect(), new.iter().filter(|it| !old.contains(it)).collect())
    };
    let sql = |it: &Setting| if &*it.name == "discard all" { RESET_SQL.into() } else { Rc::clone(&it.sql) };
    statements.extend(missing.into_iter().filter(|it| !it.is_primary_only).map(sql));
    statements
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(from: &str, to: &str, connect_query: Option<&str>) -> String {
        let setting = |sql: &str| Setting {
            name: sql.split('=').next().unwrap().into(),
            sql: sql.into(),
            is_primary_only: false,
            epoch: 0,
        };
        let [from, to] = [from, to].map(|all| all.split_whitespace().map(setting).collect::<Vec<_>>());
        settings_change(&from, &to, connect_query).join(", ")
    }

    #[test]
    fn only_differences_are_sent() {
        assert_eq!(change("role=r a=1 b=1 c=1", "role=r c=1 a=2", None), "RESET \"b\", a=2");
    }

    #[test]
    fn privileged_setting_is_removed_by_reset_all() {
        assert_eq!(change("a=1 log_statement=all", "a=1", None), format!("{RESET_SQL}, a=1"));
    }

    #[test]
    fn another_role_or_a_connect_query_needs_a_reset() {
        assert_eq!(change("a=1 role=r", "a=1", None), format!("{RESET_SQL}, a=1"));
        assert_eq!(change("a=1", "", Some("a=0")), format!("{RESET_SQL}, a=0"));
    }
}
