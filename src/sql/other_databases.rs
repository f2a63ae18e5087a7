//! Finds statements that may change what reads in other databases return. Must not depend on the catalog.
//!
//! All databases share the catalogs of roles, memberships, databases, tablespaces, and privileges on parameters.

use super::statement::{Kind, ParsedQuery, Statement};
use crate::sql::pg_parse::{Node, kinds};

/// Shared catalogs that decide about privileges and settings. Superusers can write them directly.
const SHARED_CATALOGS: [&str; 6] = [
    "pg_authid",
    "pg_auth_members",
    "pg_database",
    "pg_db_role_setting",
    "pg_parameter_acl",
    "pg_tablespace",
];

impl ParsedQuery {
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
