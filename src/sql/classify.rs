//! Converts a node of the parse tree to a [`Statement`]: its kind, and the details that the kind needs.
//!
//! Statements that are not listed here become `Kind::Ddl` or `Kind::Other`, which both count as writes.

use super::code::{Code, Events, StateChange};
use super::collect::{TooDeep, collect, is_role_setting, is_temp, qualified_name, relation_name};
use super::defined_names::{
    adds_no_code, attaches_code, changes_only_named, ddl_code, defined_names, defines_only_functions,
};
use super::newer_syntax::NULL_SETTING;
use super::other_databases::{affects_other_databases, has_login_command, may_change_shared_objects};
use super::statement::{AffectedResults, BeginOptions, Isolation, Kind, Name, Statement, is_false};
use super::{Argument, DatabaseAction, SetConfig, quote_ident};
use crate::pg_parse::kinds::{self, DiscardMode, TransactionStmtKind, VariableSetKind};
use crate::pg_parse::{self, ConstValue, Node, NodeList, nodes};

/// Returns the properties of one statement.
pub(super) fn statement(node: Node<'_>) -> Result<Statement, TooDeep> {
    let mut found = statement_by_kind(node)?;
    found.affects_other_databases |= affects_other_databases(node, &found);
    if found.changes_definitions() {
        found.drops_index = matches!(node, Node::DropStmt(it) if kinds::is_index(it.remove_type) && !kinds::is_cascade(it.behavior));
        found.defines = defined_names(node, &found);
        found.changes_only_named = found.defines.is_some() && changes_only_named(node);
        found.defines_only_functions = defines_only_functions(node);
        found.adds_no_code = adds_no_code(node);
        found.ddl_code = ddl_code(node);
        found.attaches_code = attaches_code(node);
    }
    Ok(found)
}

fn statement_by_kind(node: Node<'_>) -> Result<Statement, TooDeep> {
    match node {
        Node::SelectStmt(_) => query(node, Kind::Select),
        Node::InsertStmt(_) => query(node, Kind::Insert),
        Node::UpdateStmt(_) => query(node, Kind::Update),
        Node::DeleteStmt(_) => query(node, Kind::Delete),
        Node::MergeStmt(_) => query(node, Kind::Merge),
        Node::CopyStmt(copy) => copy_statement(copy),
        Node::PrepareStmt(s) => {
            let mut inner = Box::new(statement(s.query())?);
            // The arguments pass the checks of their domains.
            for argument in s.argtypes() {
                collect(argument.into(), &mut inner)?;
            }
            Ok(Statement::new(Kind::Prepare { name: boxed(s.name()), inner }))
        }
        Node::ExecuteStmt(s) => {
            let arguments = u16::try_from(s.params().iter().count()).unwrap_or(u16::MAX);
            let code = Code::of_inner(&query(Node::NodeList(s.params()), Kind::Select)?);
            Ok(Statement { arguments, ..Statement::with_code(Kind::Execute(boxed(s.name())), code) })
        }
        Node::DeclareCursorStmt(s) => {
            let inner = Box::new(statement(s.query())?);
            let hold = s.options & kinds::CURSOR_OPT_HOLD != 0;
            let code = Code::of_inner(&inner);
            Ok(Statement::with_code(Kind::Declare { name: boxed(s.portalname()), hold, inner }, code))
        }
        Node::ExplainStmt(s) => {
            let inner = Box::new(statement(s.query())?);
            let analyze = s.options().iter().any(|option| {
                option.defname() == Some("analyze") && option_value(option.arg()).unwrap_or(true)
            });
            // The planner calls functions, too.
            let code = if analyze { Code::of_inner(&inner) } else { Code::with_change(StateChange::Unknown) };
            Ok(Statement::with_code(Kind::Explain { analyze, inner }, code))
        }
        Node::CallStmt(s) => {
            let mut found = Statement::new(Kind::Call);
            if let Some(call) = s.funccall() {
                collect(Node::FuncCall(call), &mut found)?;
            }
            Ok(found)
        }
        Node::CreateTableAsStmt(s) => create_as(s),
        Node::VariableShowStmt(s) => {
            let name = lower(s.name());
            let reads_role_setting = &*name == "all" || is_role_setting(name.as_bytes());
            Ok(Statement { reads_role_setting, ..Statement::new(Kind::Show(name)) })
        }
        node => Ok(utility_statement(node)),
    }
}

/// Classifies a statement that contains no query.
fn utility_statement(node: Node<'_>) -> Statement {
    match node {
        Node::CreateStmt(s) => {
            let drops_at_commit = kinds::is_dropped_at_commit(s.oncommit);
            Statement { drops_at_commit, ..create_statement(s.relation()) }
        }
        Node::CreateSeqStmt(s) => create_statement(s.sequence()),
        Node::ViewStmt(s) => create_statement(s.view()),
        Node::AlterTableStmt(s) => alter_statement(s.relation()),
        Node::IndexStmt(s) => Statement { affects: AffectedResults::None, ..alter_statement(s.relation()) },
        Node::AlterRoleStmt(s) if s.options().iter().all(|option| is_login_option(option.defname())) => {
            Statement { affects: AffectedResults::None, ..Statement::new(Kind::Ddl) }
        }
        Node::CommentStmt(_) | Node::CreateRoleStmt(_) | Node::ReindexStmt(_) => {
            Statement { affects: AffectedResults::None, ..Statement::new(Kind::Ddl) }
        }
        Node::RefreshMatViewStmt(s) => {
            Statement { affects: AffectedResults::OfNamed, ..alter_statement(s.relation()) }
        }
        Node::DropStmt(s) if kinds::is_relation(s.remove_type) => {
            let mut found = Statement::new(Kind::Ddl);
            found.drops = s
                .objects()
                .iter()
                .filter_map(|object| match object {
                    Node::NodeList(parts) => qualified_name(parts),
                    _ => None,
                })
                .collect();
            found.written.clone_from(&found.drops);
            found.affects = affected_by_removal(kinds::is_cascade(s.behavior));
            found
        }
        Node::TruncateStmt(s) => Statement {
            events: Events::TRUNCATE,
            affects: affected_by_removal(kinds::is_cascade(s.behavior)),
            ..statement_with_relations(Kind::Truncate, s.relations(), true)
        },
        Node::LockStmt(s) => {
            let kind = Kind::Lock { mode_conflicts_with_writes: s.mode >= kinds::ROW_EXCLUSIVE_LOCK };
            statement_with_relations(kind, s.relations(), false)
        }
        Node::DropdbStmt(s) => drop_database_statement(s.dbname(), s.options().iter().next().is_some()),
        Node::AlterDatabaseStmt(s)
            if s.options().iter().any(|option| option.defname() == Some("tablespace")) =>
        {
            database_statement(DatabaseAction::Move, s.dbname())
        }
        Node::RenameStmt(s) if kinds::is_database(s.rename_type) => {
            database_statement(DatabaseAction::Rename, s.subname())
        }
        Node::CreatedbStmt(s) => {
            let template = s.options().iter().find(|option| option.defname() == Some("template"));
            let template = template.and_then(|option| constant(option.arg()));
            database_statement(DatabaseAction::Copy, template.as_deref())
        }
        Node::DoStmt(s) => {
            let body = s.args().iter().find(|option| option.defname() == Some("as"));
            let body = body.and_then(|option| constant(option.arg())).unwrap_or_default();
            let mut code = Code::scan(&body);
            let language = s.args().iter().find(|option| option.defname() == Some("language"));
            if let Some(name) = language.and_then(|option| constant(option.arg()))
                && &*name != "plpgsql"
            {
                code.unnamed_settings.clear();
                code.merge(&Code::scan_other_language(&name, Some(&body)));
            }
            Statement {
                affects_other_databases: may_change_shared_objects(&body),
                has_login_command: has_login_command(&body),
                ..Statement::with_code(Kind::Do, code)
            }
        }
        // Only the server knows the value of SET … FROM CURRENT.
        Node::VariableSetStmt(s) if s.kind == VariableSetKind::VAR_SET_CURRENT => {
            let [name, local] = [lower(s.name()), s.is_local.to_string().into()].map(Argument::Constant);
            Statement {
                set_config: vec![SetConfig::new([name, Argument::Other, local])],
                ..Statement::new(Kind::Other)
            }
        }
        Node::AlterExtensionStmt(_) => Statement { updates_extension: true, ..Statement::new(Kind::Ddl) },
        Node::LoadStmt(_) => Statement::with_code(Kind::Other, Code::with_change(StateChange::Process)),
        node => Statement::new(simple_kind(node)),
    }
}

/// Returns the kind of statements that need no other properties.
fn simple_kind(node: Node<'_>) -> Kind {
    match node {
        Node::TransactionStmt(s) => transaction(s),
        Node::VariableSetStmt(s) => set(s),
        Node::ConstraintsSetStmt(_) => Kind::SetConstraints,
        Node::DiscardStmt(s) if s.target == DiscardMode::DISCARD_ALL => Kind::DiscardAll,
        Node::DiscardStmt(_) => Kind::Discard,
        Node::DeallocateStmt(s) => Kind::Deallocate(s.name().map(Box::from)),
        Node::FetchStmt(s) => Kind::Fetch(boxed(s.portalname())),
        Node::ClosePortalStmt(s) => Kind::CloseCursor(s.portalname().map(Box::from)),
        Node::ListenStmt(s) => Kind::Listen(boxed(s.conditionname())),
        Node::UnlistenStmt(s) => Kind::Unlisten(s.conditionname().map(Box::from)),
        Node::NotifyStmt(_) => Kind::Notify,
        Node::VacuumStmt(_) => Kind::Vacuum,
        Node::CheckPointStmt(_) => Kind::Checkpoint,
        // CLUSTER rewrites a table.
        Node::ClusterStmt(_) => Kind::Other,
        _ => Kind::Ddl,
    }
}

fn query(node: Node<'_>, kind: Kind) -> Result<Statement, TooDeep> {
    let mut found = Statement::new(kind);
    collect(node, &mut found)?;
    Ok(found)
}

fn copy_statement(copy: &nodes::CopyStmt) -> Result<Statement, TooDeep> {
    let kind = if copy.is_from {
        Kind::CopyFrom
    } else {
        Kind::CopyTo { to_client: copy.filename().is_none() && !copy.is_program }
    };
    let mut found = Statement::new(kind);
    match copy.query() {
        Node::None => {}
        // The grammar allows only queries and DML here, which `collect` handles.
        query => collect(query, &mut found)?,
    }
    match copy.where_clause() {
        Node::None => {}
        condition => collect(condition, &mut found)?,
    }
    if let Some(range) = copy.relation() {
        found.relations.push(relation_name(range));
        if copy.is_from {
            found.events = Events::INSERT;
            found.written.push(relation_name(range));
        }
    }
    Ok(found)
}

fn create_as(create: &nodes::CreateTableAsStmt) -> Result<Statement, TooDeep> {
    let into = create.into();
    let mut found = create_statement(into.and_then(|into| into.rel()));
    found.drops_at_commit = into.is_some_and(|into| kinds::is_dropped_at_commit(into.on_commit));
    match create.query() {
        query @ Node::SelectStmt(_) => collect(query, &mut found)?,
        Node::ExecuteStmt(execute) => found.executes = Some(boxed(execute.name())),
        _ => {}
    }
    Ok(found)
}

fn create_statement(range: Option<&nodes::RangeVar>) -> Statement {
    let mut found = alter_statement(range);
    found.creates_temp = range.filter(|r| is_temp(r)).map(relation_name).into_iter().collect();
    found.affects = AffectedResults::OfNamed;
    found
}

fn affected_by_removal(is_cascade: bool) -> AffectedResults {
    if is_cascade { AffectedResults::Any } else { AffectedResults::OfWritten }
}

/// True for options of ALTER ROLE that matter only at the login.
fn is_login_option(name: Option<&str>) -> bool {
    matches!(name, Some("password" | "validUntil" | "connectionlimit"))
}

fn alter_statement(range: Option<&nodes::RangeVar>) -> Statement {
    let mut found = Statement::new(Kind::Ddl);
    found.written = range.map(relation_name).into_iter().collect();
    found
}

fn statement_with_relations(kind: Kind, list: &NodeList, written: bool) -> Statement {
    let mut found = Statement::new(kind);
    let names = list.iter().filter_map(|node| match node {
        Node::RangeVar(range) => Some(relation_name(range)),
        _ => None,
    });
    found.relations = names.collect::<Vec<Name>>();
    if written {
        found.written.clone_from(&found.relations);
    }
    found
}

fn transaction(s: &nodes::TransactionStmt) -> Kind {
    let savepoint = || boxed(s.savepoint_name());
    match s.kind {
        TransactionStmtKind::TRANS_STMT_BEGIN | TransactionStmtKind::TRANS_STMT_START => {
            Kind::Begin(options(s.options()))
        }
        TransactionStmtKind::TRANS_STMT_COMMIT => Kind::Commit { chain: s.chain },
        TransactionStmtKind::TRANS_STMT_ROLLBACK => Kind::Rollback { chain: s.chain },
        TransactionStmtKind::TRANS_STMT_SAVEPOINT => Kind::Savepoint(savepoint()),
        TransactionStmtKind::TRANS_STMT_RELEASE => Kind::Release(savepoint()),
        TransactionStmtKind::TRANS_STMT_ROLLBACK_TO => Kind::RollbackTo(savepoint()),
        TransactionStmtKind::TRANS_STMT_PREPARE => Kind::PrepareTransaction,
        TransactionStmtKind::TRANS_STMT_COMMIT_PREPARED => Kind::CommitPrepared,
        TransactionStmtKind::TRANS_STMT_ROLLBACK_PREPARED => Kind::RollbackPrepared,
        _ => Kind::Other,
    }
}

fn set(s: &nodes::VariableSetStmt) -> Kind {
    let name = lower(s.name());
    match s.kind {
        VariableSetKind::VAR_RESET => Kind::Reset { name },
        VariableSetKind::VAR_RESET_ALL => Kind::ResetAll,
        VariableSetKind::VAR_SET_MULTI => match &*name {
            "transaction" => Kind::SetTransaction { session: false, options: options(s.args()) },
            "session characteristics" => Kind::SetTransaction { session: true, options: options(s.args()) },
            // SET TRANSACTION SNAPSHOT: a snapshot exists only on the node that exported it.
            _ => Kind::Set { name: "transaction_snapshot".into(), local: true, value: None },
        },
        _ => {
            let value = set_value(&name, s.args());
            Kind::Set { name, local: s.is_local, value }
        }
    }
}

/// Returns the value of SET as text, as `set_config` takes it; `None` for TO DEFAULT.
fn set_value(name: &str, args: &NodeList) -> Option<Box<str>> {
    let mut parts = args.iter().filter_map(constant).peekable();
    if parts.peek().is_some_and(|first| first == NULL_SETTING) {
        return Some("".into());
    }
    // The parameters with GUC_LIST_QUOTE that a session can set.
    let is_name_list = matches!(name, "search_path" | "temp_tablespaces" | "local_preload_libraries");
    let parts: Vec<String> =
        if is_name_list { parts.map(|part| quote_ident_if_needed(&part)).collect() } else { parts.collect() };
    if parts.is_empty() { None } else { Some(parts.join(", ").into()) }
}

/// Returns a name as the server's `quote_ident` does: without quotes if it is in lower case and no keyword, except
/// for unreserved ones.
fn quote_ident_if_needed(name: &str) -> String {
    let is_plain = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
    let is_lower = name.bytes().all(is_plain) && !name.starts_with(|first: char| first.is_ascii_digit());
    // No class of keywords other than the unreserved ones can name both a procedure and a table.
    if is_lower && pg_parse::with_statements(&format!("CALL {name}(); TABLE {name}"), |_| ()).is_ok() {
        name.to_owned()
    } else {
        quote_ident(name)
    }
}

/// Reads the transaction modes: READ ONLY, ISOLATION LEVEL, DEFERRABLE.
fn options(list: &NodeList) -> BeginOptions {
    let mut found = BeginOptions::default();
    for node in list {
        let Node::DefElem(option) = node else { continue };
        match option.defname() {
            Some("transaction_read_only") => found.read_only = option_value(option.arg()),
            Some("transaction_deferrable") => found.deferrable = option_value(option.arg()),
            Some("transaction_isolation") => {
                found.isolation = constant(option.arg()).and_then(|text| Isolation::parse(&text));
            }
            _ => {}
        }
    }
    found
}

/// Creates a statement that needs a database without other sessions.
fn database_statement(database_action: DatabaseAction, database: Option<&str>) -> Statement {
    Statement { exclusive_database: database.map(Box::from), database_action, ..Statement::new(Kind::Ddl) }
}

/// Reads the value of a boolean option as PostgreSQL does; `None` if it has no value.
fn option_value(node: Node<'_>) -> Option<bool> {
    constant(node).map(|text| !is_false(&text))
}

/// Returns a constant as text, also if it is inside a cast (INTERVAL '1' in SET TIME ZONE).
pub(super) fn constant(node: Node<'_>) -> Option<String> {
    match node {
        Node::A_Const(value) => Some(match value.val()? {
            ConstValue::Boolean(value) => if value { "on" } else { "off" }.to_owned(),
            ConstValue::Unrecognized(_) => return None,
            value => value.to_string(),
        }),
        Node::TypeCast(cast) => match cast.arg() {
            inner @ Node::A_Const(_) => constant(inner),
            _ => None,
        },
        Node::String(text) => text.sval().map(str::to_owned),
        Node::Integer(number) => Some(number.ival.to_string()),
        Node::Float(number) => number.fval().map(str::to_owned),
        Node::Boolean(value) => Some(if value.boolval { "on" } else { "off" }.to_owned()),
        _ => None,
    }
}

fn boxed(text: Option<&str>) -> Box<str> {
    text.unwrap_or_default().into()
}

fn lower(text: Option<&str>) -> Box<str> {
    text.unwrap_or_default().to_ascii_lowercase().into()
}

/// FORCE is the only option of DROP DATABASE.
fn drop_database_statement(database: Option<&str>, has_option: bool) -> Statement {
    Statement { is_forced: has_option, ..database_statement(DatabaseAction::Drop, database) }
}
