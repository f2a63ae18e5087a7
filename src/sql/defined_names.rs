//! Finds the relations that DDL may redefine, so that statements about other ones need not wait for the catalog.

use super::collect::relation_name;
use super::statement::{AffectedResults, Name, Statement};
use crate::ffi::pg_parse::kinds::AlterTableType::{AT_AlterColumnType, AT_ValidateConstraint};
use crate::ffi::pg_parse::{Node, kinds};

/// Returns these relations for a statement and its node; `None` if it may change other objects, too.
pub(super) fn defined_names(node: Node<'_>, statement: &Statement) -> Option<Vec<Name>> {
    let mut names = statement.written.clone();
    match node {
        _ if statement.affects == AffectedResults::None => names.clear(),
        Node::RefreshMatViewStmt(_) => names.clear(),
        Node::CreateStmt(it) => {
            it.table_elts().iter().chain(it.inh_relations().iter()).for_each(|it| add_related(it, &mut names))
        }
        Node::AlterTableStmt(it) if kinds::is_relation(it.objtype) => {
            it.cmds().iter().for_each(|it| add_related(it, &mut names))
        }
        Node::CreateTrigStmt(it) => names.push(relation_name(it.relation()?)),
        Node::CreatePolicyStmt(it) => names.push(relation_name(it.table()?)),
        // DROP without CASCADE.
        Node::DropStmt(_) if statement.affects == AffectedResults::OfWritten => {}
        Node::CreateSeqStmt(_) | Node::ViewStmt(_) | Node::CreateTableAsStmt(_) | Node::SelectStmt(_) => {}
        _ => return None,
    }
    Some(names)
}

/// Adds the parents, partitions and referenced tables in a part of CREATE TABLE or ALTER TABLE.
fn add_related(node: Node<'_>, names: &mut Vec<Name>) {
    match node {
        Node::RangeVar(parent) => names.push(relation_name(parent)),
        Node::PartitionCmd(command) => names.extend(command.name().map(relation_name)),
        Node::Constraint(constraint) => names.extend(constraint.pktable().map(relation_name)),
        Node::ColumnDef(column) => column.constraints().iter().for_each(|it| add_related(it, names)),
        Node::AlterTableCmd(command) => add_related(command.def(), names),
        _ => {}
    }
}

/// See [`Statement::is_plain_ddl`]. Expressions of indexes do not count: they must be immutable.
pub(super) fn is_plain_ddl(node: Node<'_>) -> bool {
    match node {
        Node::CreateStmt(it) => it.partbound().is_none(),
        Node::IndexStmt(_) => true,
        Node::AlterTableStmt(it) => kinds::is_relation(it.objtype) && it.cmds().iter().all(is_plain_change),
        _ => false,
    }
}

fn is_plain_change(node: Node<'_>) -> bool {
    match node {
        Node::None | Node::A_Const(_) => true,
        // These two run the checks of the table.
        Node::AlterTableCmd(command) => {
            ![AT_AlterColumnType, AT_ValidateConstraint].contains(&command.subtype)
                && is_plain_change(command.def())
        }
        Node::Constraint(constraint) => is_plain_change(constraint.raw_expr()),
        Node::ColumnDef(column) => {
            // Any other type may be a domain with a default.
            let schema = column.type_name().and_then(|name| name.names().iter().next()?.sval());
            schema == Some("pg_catalog")
                && column.constraints().iter().chain([column.raw_default()]).all(is_plain_change)
        }
        _ => false,
    }
}

/// See [`Statement::attaches_code`].
pub(super) fn attaches_code(node: Node<'_>) -> bool {
    /// Types of PostgreSQL that the grammar leaves without a schema. Any other one may be a domain.
    const PLAIN_TYPES: &str =
        "text int2 int4 int8 serial bigserial bool date timestamptz uuid json jsonb bytea float8 inet";
    match node {
        Node::ViewStmt(_) | Node::CreateTrigStmt(_) | Node::RuleStmt(_) | Node::CreatePolicyStmt(_) => true,
        Node::TableLikeClause(_) => true,
        Node::CreateStmt(it) => !it.inh_relations().is_empty() || it.table_elts().iter().any(attaches_code),
        Node::AlterTableStmt(it) => !it.cmds().iter().all(is_plain_change),
        Node::Constraint(_) => !is_plain_change(node),
        Node::ColumnDef(column) => {
            let first = column.type_name().and_then(|name| name.names().iter().next()?.sval());
            first.is_some_and(|name| name != "pg_catalog" && !PLAIN_TYPES.split(' ').any(|it| it == name))
                || column.constraints().iter().any(attaches_code)
        }
        _ => false,
    }
}
