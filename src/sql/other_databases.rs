//! Finds statements that may change what reads in other databases return. Must not depend on the catalog.
//!
//! All databases share the catalogs of roles, memberships, databases, tablespaces, and privileges on parameters.

use super::statement::{Kind, ParsedQuery, Statement};
use super::tokens::token_end;
use crate::pg_parse::{Node, kinds};

/// Shared catalogs that decide about privileges and settings. Superusers can write them directly.
const SHARED_CATALOGS: [&str; 6] = [
    "pg_authid",
    "pg_auth_members",
    "pg_database",
    "pg_db_role_setting",
    "pg_parameter_acl",
    "pg_tablespace",
];

/// Functions that change the defaults of their database. They run during a restore, when the schema cache is outdated.
const RESTORE_FUNCTIONS: [&str; 2] = ["timescaledb_pre_restore", "timescaledb_post_restore"];

impl ParsedQuery {
    /// True if a login may find other defaults, rights or triggers after this text.
    pub fn may_change_logins(&self) -> bool {
        // Some applications end each transaction with COMMIT PREPARED.
        let may_change = |it: &Statement| {
            (it.affects_other_databases && !matches!(it.kind, Kind::CommitPrepared | Kind::Do))
                || it.has_login_command
                || (it.kind == Kind::Ddl && !self.is_parsed())
                || it.functions.iter().any(|function| RESTORE_FUNCTIONS.contains(&&*function.name))
        };
        self.statements.iter().any(may_change)
    }

    /// True if the text may write outside of its database. Its functions, triggers and foreign tables are not considered.
    pub fn may_affect_other_databases(&self) -> bool {
        !self.is_parsed() || self.statements.iter().any(|statement| statement.affects_other_databases)
    }
}

/// True if the statement, which was made from `node`, may write outside of its database.
pub(super) fn affects_other_databases(node: Node<'_>, statement: &Statement) -> bool {
    match node {
        Node::CreateRoleStmt(_)
        | Node::AlterRoleStmt(_)
        | Node::AlterRoleSetStmt(_)
        | Node::DropRoleStmt(_)
        | Node::GrantRoleStmt(_)
        | Node::DropOwnedStmt(_)
        | Node::ReassignOwnedStmt(_)
        | Node::CreatedbStmt(_)
        | Node::AlterDatabaseStmt(_)
        | Node::AlterDatabaseSetStmt(_)
        | Node::DropdbStmt(_)
        | Node::CreateTableSpaceStmt(_)
        | Node::AlterTableSpaceOptionsStmt(_)
        | Node::DropTableSpaceStmt(_)
        | Node::AlterSystemStmt(_) => true,
        // A login trigger is marked in `pg_database`.
        Node::CreateEventTrigStmt(_) | Node::AlterEventTrigStmt(_) => true,
        Node::DropStmt(s) => kinds::is_event_trigger(s.remove_type),
        Node::GrantStmt(s) => kinds::is_shared(s.objtype),
        Node::RenameStmt(s) => kinds::is_shared(s.rename_type),
        Node::AlterOwnerStmt(s) => kinds::is_shared(s.object_type),
        Node::CommentStmt(s) => kinds::is_shared(s.objtype),
        Node::SecLabelStmt(s) => kinds::is_shared(s.objtype),
        // The statements of a prepared transaction are not known any more.
        _ if statement.kind == Kind::CommitPrepared => true,
        _ => statement.run_statement().written.iter().any(|table| SHARED_CATALOGS.contains(&&*table.name)),
    }
}

/// True if the source of a block or a function has a command for shared objects. Literals count, too: they may be dynamic SQL.
pub fn may_change_shared_objects(source: &str) -> bool {
    let source = source.to_ascii_lowercase();
    let words = source.split(|it: char| !it.is_alphanumeric() && it != '_').filter(|word| !word.is_empty());
    words.clone().zip(words.skip(1)).any(|pair| {
        matches!(
            pair,
            ("create" | "alter" | "drop", "role" | "user" | "group" | "database" | "tablespace")
                | ("drop" | "reassign", "owned")
                | ("grant" | "revoke", _)
        )
    })
}

/// True if the source of a block or a function has a command that changes what a login finds, also as dynamic SQL.
///
/// A false match costs real logins after each call, and a missed command only applies after `login_cache_ttl`. So comments
/// and messages such as "cannot alter user" do not count.
pub fn has_login_command(source: &str) -> bool {
    const CLAUSES: &str =
        "set reset rename password valid limit nologin superuser nosuperuser allow_connections";
    let source = source.to_ascii_lowercase();
    // The loader calls this for each function of a database.
    if !["alter", "event", "revoke"].iter().any(|word| source.contains(word)) {
        return false;
    }
    without_comments(&source).split(';').any(|statement| {
        let words: Vec<&str> = statement
            .split(|it: char| !it.is_alphanumeric() && it != '_')
            .filter(|word| !word.is_empty())
            .collect();
        let last_clause = words.iter().rposition(|word| CLAUSES.split(' ').any(|it| it == *word));
        !words.contains(&"raise")
            && words.windows(3).enumerate().any(|(at, start)| match start {
                ["alter", "role" | "user" | "database", _] => last_clause > Some(at + 2),
                ["create" | "alter" | "drop", "event", "trigger"] | ["revoke", "connect", "on"] => true,
                _ => false,
            })
    })
}

/// Replaces each comment by a space.
fn without_comments(source: &str) -> String {
    let mut code = String::new();
    let mut marks = Vec::new();
    let mut at = 0;
    let mut depth = 0;
    while let Some(end) = token_end(source, at, &mut depth, &mut marks) {
        let token = source.get(at..end).unwrap_or_default();
        code.push_str(if token.starts_with("--") || token.starts_with("/*") { " " } else { token });
        at = end;
    }
    code + source.get(at..).unwrap_or_default()
}

#[test]
fn ordinary_texts_do_not_change_logins() {
    for (text, expected) in [
        ("DO $$BEGIN EXECUTE format('ALTER ROLE %I SET a.b = 1', r); END$$", true),
        ("DO $$BEGIN /* alter user a set b */ PERFORM log('create user', 'grant access'); END$$", false),
        ("DO $$BEGIN RAISE 'cannot alter user without password'; END$$", false),
        ("SELECT FROM FROM", false),
        ("SELECT public.timescaledb_post_restore()", true),
    ] {
        assert_eq!(super::parse_query(text).may_change_logins(), expected, "{text}");
    }
}

#[test]
fn only_shared_objects_affect_other_databases() {
    for (text, expected) in [
        ("REVOKE staff FROM alice", true),
        ("ALTER ROLE a RENAME TO b", true),
        ("ALTER DATABASE d OWNER TO a", true),
        ("GRANT CREATE ON TABLESPACE s TO a", true),
        ("DELETE FROM pg_auth_members", true),
        ("DO $$BEGIN EXECUTE 'ALTER ROLE a NOBYPASSRLS'; END$$", true),
        ("COMMIT PREPARED 'x'", true),
        ("UNKNOWN COMMAND", true),
        ("GRANT SELECT ON t TO a", false),
        ("ALTER TABLE a RENAME TO b", false),
        ("DO 'BEGIN UPDATE t SET role = 1; END'", false),
        ("CALL p()", false),
    ] {
        assert_eq!(super::parse_query(text).may_affect_other_databases(), expected, "{text}");
    }
}
