//! Finds the relations that DDL may redefine, so that statements about other ones need not wait for the catalog.

use super::classify::constant;
use super::collect::{is_temp, qualified_name, relation_name};
use super::statement::{AffectedResults, DdlCode, Name, Statement};
use crate::pg_parse::kinds::AlterTableType::{
    self as At, AT_AddColumn, AT_AddConstraint, AT_AlterColumnType, AT_ColumnDefault, AT_DropColumn,
    AT_DropConstraint, AT_DropNotNull, AT_SetNotNull, AT_ValidateConstraint,
};
use crate::pg_parse::{Node, kinds, nodes};

/// Types of PostgreSQL that the grammar leaves without a schema. Any other one may be a domain.
const PLAIN_TYPES: &str =
    "text int2 int4 int8 serial bigserial bool date timestamptz uuid json jsonb bytea float8 inet";

/// The access methods of PostgreSQL's own indexes.
const INDEX_METHODS: [&str; 6] = ["brin", "btree", "gin", "gist", "hash", "spgist"];

/// Returns these relations for a statement and its node; `None` if it may change other objects, too.
pub(super) fn defined_names(node: Node<'_>, statement: &Statement) -> Option<Vec<Name>> {
    let mut names = statement.written.clone();
    match node {
        // Its memberships decide which schemas it may use.
        Node::CreateRoleStmt(_) => return None,
        // The index of an extension may be approximate, so the reads of its table need other plans.
        Node::IndexStmt(it) if it.access_method().is_some_and(|name| !INDEX_METHODS.contains(&name)) => {}
        _ if statement.affects == AffectedResults::None => names.clear(),
        _ if statement.drops_index => names.clear(),
        Node::RefreshMatViewStmt(_) => names.clear(),
        // A new enum has no code, like any type that the schema cache lacks.
        Node::CreateEnumStmt(_) => names.clear(),
        Node::CreateStmt(it) => {
            it.table_elts().iter().chain(it.inh_relations().iter()).for_each(|it| add_related(it, &mut names))
        }
        Node::AlterTableStmt(it)
            if kinds::is_relation(it.objtype) && it.cmds().iter().all(stays_in_named) =>
        {
            it.cmds().iter().for_each(|it| add_related(it, &mut names))
        }
        Node::CreateTrigStmt(it) => names.push(relation_name(it.relation()?)),
        Node::CreatePolicyStmt(it) => names.push(relation_name(it.table()?)),
        Node::AlterSeqStmt(it) => names.push(relation_name(it.sequence()?)),
        Node::RenameStmt(it) if kinds::is_column(it.rename_type) && kinds::is_relation(it.relation_type) => {
            names.push(relation_name(it.relation()?))
        }
        // DROP without CASCADE.
        Node::DropStmt(_) if statement.affects == AffectedResults::OfWritten => {}
        Node::CreateSeqStmt(_) | Node::ViewStmt(_) | Node::CreateTableAsStmt(_) | Node::SelectStmt(_) => {}
        _ => return None,
    }
    Some(names)
}

/// True if a subcommand of ALTER TABLE is known to change only the tables that it names, their partitions, children and
/// sequences, and the foreign keys among them. Any other one may change any object: `ALTER CONSTRAINT` has the name of a key, but
/// changes the triggers of the table that it refers to, and CASCADE drops whatever depends on a column.
fn stays_in_named(node: Node<'_>) -> bool {
    let known = [
        At::AT_AddColumn,
        At::AT_DropColumn,
        At::AT_AlterColumnType,
        At::AT_ColumnDefault,
        At::AT_SetNotNull,
        At::AT_DropNotNull,
        At::AT_AddIdentity,
        At::AT_SetIdentity,
        At::AT_DropIdentity,
        At::AT_SetStatistics,
        At::AT_SetStorage,
        At::AT_AddConstraint,
        At::AT_DropConstraint,
        At::AT_ValidateConstraint,
        At::AT_ChangeOwner,
        At::AT_ReplicaIdentity,
        At::AT_AttachPartition,
        At::AT_DetachPartition,
        At::AT_AddInherit,
        At::AT_DropInherit,
        At::AT_ClusterOn,
        At::AT_EnableTrig,
        At::AT_EnableTrigAll,
        At::AT_EnableTrigUser,
        At::AT_SetLogged,
        At::AT_SetUnLogged,
        At::AT_DisableTrig,
        At::AT_DisableTrigAll,
        At::AT_DisableTrigUser,
        At::AT_SetRelOptions,
        At::AT_ResetRelOptions,
        At::AT_EnableRowSecurity,
        At::AT_DisableRowSecurity,
        At::AT_ForceRowSecurity,
        At::AT_NoForceRowSecurity,
    ];
    matches!(node, Node::AlterTableCmd(it) if known.contains(&it.subtype) && !kinds::is_cascade(it.behavior))
}

/// See [`Statement::changes_only_named`].
pub(super) fn changes_only_named(node: Node<'_>) -> bool {
    match node {
        Node::AlterTableStmt(it) => it.cmds().iter().all(stays_in_table),
        Node::CreateStmt(it) => it.inh_relations().is_empty() && it.table_elts().iter().all(stays_in_table),
        Node::RenameStmt(it) => kinds::is_column(it.rename_type),
        Node::IndexStmt(_) | Node::CreateTrigStmt(_) | Node::CreatePolicyStmt(_) => true,
        _ => false,
    }
}

/// True if a part of CREATE TABLE or ALTER TABLE touches no sequence, and drops nothing that depends on the table.
fn stays_in_table(node: Node<'_>) -> bool {
    // DROP COLUMN is missing, because it also drops the sequence of a serial column.
    let without_sequence =
        [AT_ColumnDefault, AT_DropConstraint, AT_DropNotNull, AT_SetNotNull, AT_ValidateConstraint];
    match node {
        Node::AlterTableCmd(it) if [AT_AddColumn, AT_AddConstraint].contains(&it.subtype) => {
            stays_in_table(it.def())
        }
        Node::AlterTableCmd(it) => without_sequence.contains(&it.subtype),
        Node::ColumnDef(column) => {
            let mut type_name = column.type_name().into_iter().flat_map(|it| it.names().iter());
            !type_name.any(|part| part.sval().is_none_or(|it| it.contains("serial")))
                && column.constraints().iter().all(stays_in_table)
        }
        Node::Constraint(constraint) => !kinds::is_identity(constraint.contype),
        _ => false,
    }
}

/// See [`Statement::defines_only_functions`].
pub(super) fn defines_only_functions(node: Node<'_>) -> bool {
    match node {
        Node::CreateFunctionStmt(_) => is_plain_definition(node),
        Node::DropStmt(it) => kinds::is_routine(it.remove_type) && !kinds::is_cascade(it.behavior),
        _ => false,
    }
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

/// See [`Statement::ddl_code`]. Expressions of indexes do not count: they must be immutable.
pub(super) fn ddl_code(node: Node<'_>) -> DdlCode {
    let Node::AlterTableStmt(alter) = node else {
        return if is_plain_definition(node) { DdlCode::None } else { DdlCode::Any };
    };
    let is_plain = |trusts_names: bool| {
        alter.cmds().iter().all(|it| {
            // SET DEFAULT only stores its expression.
            matches!(it, Node::AlterTableCmd(it) if it.subtype == AT_ColumnDefault)
                || is_plain_change(it, trusts_names)
        })
    };
    if !kinds::is_relation(alter.objtype) {
        DdlCode::Any
    } else if is_plain(false) {
        DdlCode::None
    } else if is_plain(true) {
        DdlCode::Builtin
    } else {
        DdlCode::Any
    }
}

/// True if a string in the text may be an array, a row or a range with a value. The server converts it while it parses, which runs
/// the checks of domains.
pub(super) fn may_have_container(text: &str) -> bool {
    text.split(['\'', '$'])
        .skip(1)
        .map(str::trim_ascii_start)
        .any(|part| part.starts_with(['{', '(', '[', '\\']) && !matches!(part, "{}" | "[]"))
}

/// True if the statement only stores or removes a definition, and creates nothing in `pg_temp`.
fn is_plain_definition(node: Node<'_>) -> bool {
    let is_permanent = |range: Option<&nodes::RangeVar>| range.is_some_and(|it| !is_temp(it));
    let is_temporary = |part: &nodes::String| part.sval().is_none_or(|it| it.starts_with("pg_temp"));
    match node {
        Node::CreateStmt(it) => is_permanent(it.relation()) && it.partbound().is_none(),
        Node::CreateSeqStmt(it) => is_permanent(it.sequence()),
        Node::ViewStmt(it) => is_permanent(it.view()),
        Node::CompositeTypeStmt(it) => is_permanent(it.typevar()),
        Node::CreateEnumStmt(it) => !it.type_name().iter().any(is_temporary),
        Node::CreateDomainStmt(it) => !it.domainname().iter().any(is_temporary),
        Node::CreateSchemaStmt(it) => it.schema_elts().is_empty(),
        // The validator of another language may load a library, or run the source.
        Node::CreateFunctionStmt(it) => {
            let mut languages = it.options().iter().filter(|option| option.defname() == Some("language"));
            languages.all(|option| matches!(constant(option.arg()).as_deref(), Some("sql" | "plpgsql")))
                && qualified_name(it.funcname()).is_some_and(|name| !name.in_temp_schema())
        }
        Node::RenameStmt(it) => !kinds::is_shared(it.rename_type),
        Node::IndexStmt(_) | Node::CreateTrigStmt(_) | Node::CreatePolicyStmt(_) => true,
        Node::AlterSeqStmt(_) | Node::AlterEnumStmt(_) | Node::AlterOwnerStmt(_) => true,
        Node::DropStmt(_) | Node::CommentStmt(_) | Node::GrantStmt(_) => true,
        _ => false,
    }
}

/// True if a part of ALTER TABLE runs no code of users. `trusts_names`: `pg_catalog` is searched first.
fn is_plain_change(node: Node<'_>, trusts_names: bool) -> bool {
    let is_plain = |part| is_plain_change(part, trusts_names);
    match node {
        Node::None | Node::A_Const(_) => true,
        // These two run the checks of the table.
        Node::AlterTableCmd(command) => {
            ![AT_AlterColumnType, AT_ValidateConstraint].contains(&command.subtype) && is_plain(command.def())
        }
        Node::Constraint(constraint) => is_plain(constraint.raw_expr()),
        Node::ColumnDef(column) => {
            is_plain_type(column.type_name(), trusts_names)
                && column.constraints().iter().chain([column.raw_default()]).all(is_plain)
        }
        _ if !trusts_names => false,
        Node::SQLValueFunction(_) => true,
        Node::TypeCast(cast) => {
            matches!(cast.arg(), Node::A_Const(_)) && is_plain_type(cast.type_name(), true)
        }
        Node::FuncCall(call) => {
            call.args().is_empty() && qualified_name(call.funcname()) == Some(Name::new(None, "now"))
        }
        _ => false,
    }
}

/// False if the type may be a domain, with a default or with checks.
fn is_plain_type(name: Option<&nodes::TypeName>, trusts_names: bool) -> bool {
    let parts: Vec<&str> =
        name.into_iter().flat_map(|it| it.names().iter()).filter_map(|it| it.sval()).collect();
    match parts[..] {
        [name] => trusts_names && PLAIN_TYPES.split(' ').any(|it| it == name),
        [schema, _] => schema == "pg_catalog",
        _ => false,
    }
}

/// See [`Statement::adds_no_code`]. It requires that `pg_catalog` is searched first.
pub(super) fn adds_no_code(node: Node<'_>) -> bool {
    // Others may enable a trigger or a policy, which the schema cache lacks.
    let simple = [
        AT_AddColumn,
        AT_AddConstraint,
        AT_ColumnDefault,
        AT_DropColumn,
        AT_DropConstraint,
        AT_DropNotNull,
        AT_SetNotNull,
    ];
    let is_simple = |command| match command {
        Node::AlterTableCmd(it) if it.subtype == AT_AlterColumnType => is_plain_conversion(it.def()),
        Node::AlterTableCmd(it) => simple.contains(&it.subtype) && is_plain_change(it.def(), true),
        _ => false,
    };
    match node {
        Node::AlterTableStmt(it) => kinds::is_relation(it.objtype) && it.cmds().iter().all(is_simple),
        Node::CreateStmt(it) => {
            is_plain_definition(node)
                && it.inh_relations().is_empty()
                && it.table_elts().iter().all(|part| is_plain_change(part, true))
        }
        Node::IndexStmt(_)
        | Node::DropStmt(_)
        | Node::CommentStmt(_)
        | Node::RenameStmt(_)
        | Node::CreateSeqStmt(_)
        | Node::AlterSeqStmt(_)
        | Node::CreateEnumStmt(_) => is_plain_definition(node),
        _ => false,
    }
}

/// True for ALTER COLUMN … TYPE with a built-in type, and with at most a cast of a column after USING.
fn is_plain_conversion(node: Node<'_>) -> bool {
    let Node::ColumnDef(column) = node else { return false };
    let is_plain = match column.raw_default() {
        Node::None => true,
        // `table.name` may call a function.
        Node::TypeCast(cast) => {
            matches!(cast.arg(), Node::ColumnRef(it) if it.fields().iter().count() == 1)
                && is_plain_type(cast.type_name(), true)
        }
        _ => false,
    };
    is_plain && is_plain_type(column.type_name(), true)
}

/// See [`Statement::attaches_code`].
pub(super) fn attaches_code(node: Node<'_>) -> bool {
    match node {
        Node::ViewStmt(_) | Node::CreateTrigStmt(_) | Node::RuleStmt(_) | Node::CreatePolicyStmt(_) => true,
        Node::TableLikeClause(_) => true,
        Node::CreateStmt(it) => !it.inh_relations().is_empty() || it.table_elts().iter().any(attaches_code),
        Node::AlterTableStmt(it) => !it.cmds().iter().all(|it| is_plain_change(it, false)),
        Node::Constraint(_) => !is_plain_change(node, false),
        Node::ColumnDef(column) => {
            (column.type_name().is_some() && !is_plain_type(column.type_name(), true))
                || column.constraints().iter().any(attaches_code)
        }
        _ => false,
    }
}
