//! Walks the parse tree of a query and collects relations, functions, locks and writes.
//!
//! The walk keeps its own list of nodes instead of recursion, so no text can exhaust the stack. Statements
//! that are too deep or name too many objects are refused, and then count as writes.

use foldhash::HashSet;

use super::classify::constant;
use super::code::{Access, Events};
use super::row_choice::{Choice, OrderedJoin, choice_of_select, choice_of_window};
use super::statement::{Advisory, Kind, Name, SetConfig, Statement};
use super::time_dependent::{is_time_dependent, is_transaction_time, is_transaction_time_function};
use super::{Argument, ProcessCall};
use crate::pg_parse::{Node, NodeList, children, kinds, nodes};

/// Maximum depth of nodes.
const MAX_DEPTH: usize = 1000;
/// Maximum number of relations, functions and CTEs in a statement.
const MAX_NAMES: usize = 1000;
/// Number of scans, or of choices of rows, above which they are not examined.
const MAX_CHOICES: usize = 8;
/// Number of nodes or names that a usual statement does not exceed in one list.
const SHORT_LIST: usize = 16;

/// Error: the statement is too deep or names too many objects.
#[derive(Debug)]
pub(super) struct TooDeep;

/// Adds everything that `root` (a query or an expression) names to `statement`.
pub(super) fn collect(root: Node<'_>, statement: &mut Statement) -> Result<(), TooDeep> {
    let mut walk = Walk::new(statement);
    walk.push(root, Place { depth: 0, scope: None, select: None });
    walk.run()?;
    if matches!(root, Node::TypeName(_)) {
        return Ok(());
    }
    if certain_calls(root).iter().flatten().filter(|name| &***name == "set_config").count()
        < walk.found.set_config.len()
    {
        walk.found.set_config.iter_mut().for_each(SetConfig::distrust);
    }
    walk.found.is_lone_lock_call = is_lone_lock_call(root, walk.found);
    walk.found.process_call =
        match calls_for_process(root, walk.signals_pid.then_some(&*walk.found)).as_slice() {
            [Some(name)] => match &**name {
                "pg_backend_pid" => Some(ProcessCall::OwnId),
                "pg_cancel_backend" => Some(ProcessCall::Cancel),
                "pg_terminate_backend" => Some(ProcessCall::Terminate),
                _ => None,
            },
            _ => None,
        };
    Ok(())
}

/// Returns [`Statement::is_lone_lock_call`]. `found`: what the walk has collected from `root`.
fn is_lone_lock_call(root: Node<'_>, found: &Statement) -> bool {
    let Node::SelectStmt(select) = root else { return false };
    if found.kind != Kind::Select || found.advisory == Advisory::default() {
        return false;
    }
    let columns = certain_calls(root);
    let [Some(function)] = columns.as_slice() else { return false };
    let mut of_column = Advisory { uncounted: found.advisory.uncounted, ..Advisory::default() };
    count_advisory_lock(function, &mut of_column);
    // The key may be a set. These clauses could then hide some of the calls.
    of_column == found.advisory
        && select.with_clause().is_none()
        && select.distinct_clause().is_empty()
        && select.group_clause().is_empty()
        && select.sort_clause().iter().next().is_none()
        && matches!(select.limit_offset(), Node::None)
}

/// Like `certain_calls`, also for `SELECT … FROM pg_stat_activity WHERE pid = …` with one ID. `signaling`: the statement, if it
/// signals the column `pid`.
fn calls_for_process(root: Node<'_>, signaling: Option<&Statement>) -> Vec<Option<Box<str>>> {
    match (root, signaling) {
        (Node::SelectStmt(select), Some(Statement { relations, signaled, .. }))
            if matches!(&**relations, [only] if &*only.name == "pg_stat_activity")
                && matches!(select.where_clause(), Node::A_Expr(it) if it.name().iter().filter_map(Node::as_str).eq(["="]) && is_pid(it.lexpr()))
                && (signaled.pids.len() == 1 || signaled.parameter.is_some()) =>
        {
            called_functions(select)
        }
        _ => certain_calls(root),
    }
}

/// Returns the function of each column of a SELECT with one row, which certainly runs; `None` for another expression.
fn certain_calls(root: Node<'_>) -> Vec<Option<Box<str>>> {
    let Node::SelectStmt(select) = root else { return Vec::new() };
    let limits = [select.where_clause(), select.having_clause(), select.limit_count()];
    if !select.from_clause().is_empty() || limits.iter().any(|it| !matches!(it, Node::None)) {
        return Vec::new();
    }
    called_functions(select)
}

fn called_functions(select: &nodes::SelectStmt) -> Vec<Option<Box<str>>> {
    let function = |value: Node<'_>| {
        let Node::FuncCall(call) = value else { return None };
        qualified_name(call.funcname())
            .filter(|it| matches!(it.schema.as_deref(), None | Some("pg_catalog")))
            .map(|it| it.name)
    };
    select.target_list().iter().map(|target| function(target.val())).collect()
}

/// Returns the name of a relation in the parse tree.
pub(super) fn relation_name(range: &nodes::RangeVar) -> Name {
    Name::new(range.schemaname(), range.relname().unwrap_or_default())
}

/// Reads the arguments of `set_config`. A parameter with a cast may have any type, so its text is unknown.
fn set_config(args: &NodeList) -> SetConfig {
    let mut arguments = args.iter().enumerate().map(|(at, node)| {
        let node = match node {
            Node::TypeCast(cast) if at != 1 => cast.arg(),
            node => node,
        };
        match node {
            Node::ParamRef(it) => u16::try_from(it.number).ok().map(Argument::Parameter),
            node if is_null(node) => Some(Argument::Null),
            node => constant(node).map(|text| Argument::Constant(text.into())),
        }
    });
    SetConfig::new(std::array::from_fn(|_| arguments.next().flatten().unwrap_or(Argument::Other)))
}

fn is_null(node: Node<'_>) -> bool {
    let node = if let Node::TypeCast(cast) = node { cast.arg() } else { node };
    matches!(node, Node::A_Const(value) if value.val().is_none())
}

/// True if the value of the parameter tells a standby from the primary.
#[inline]
pub fn is_role_setting(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"transaction_read_only") || name.eq_ignore_ascii_case(b"in_hot_standby")
}

/// Counts calls of PostgreSQL's functions for session-level advisory locks.
fn count_advisory_lock(function: &str, advisory: &mut Advisory) {
    match function {
        "pg_advisory_lock"
        | "pg_advisory_lock_shared"
        | "pg_try_advisory_lock"
        | "pg_try_advisory_lock_shared" => advisory.acquired += 1,
        "pg_advisory_unlock" | "pg_advisory_unlock_shared" => advisory.released += 1,
        "pg_advisory_unlock_all" => advisory.releases_all = true,
        _ => {}
    }
}

/// True for functions that return one row, so that lock functions beside them can still be counted.
fn is_advisory_lock_function(function: &str) -> bool {
    function.contains("advisory_") || matches!(function, "hashtext" | "hashtextextended")
}

/// Returns a name given as a list of its parts.
pub(super) fn qualified_name(parts: &NodeList) -> Option<Name> {
    let mut parts = parts.iter().filter_map(Node::as_str);
    let name = parts.next_back()?;
    Some(Name::new(parts.next_back(), name))
}

/// True if a relation created with this name is temporary.
pub(super) fn is_temp(range: &nodes::RangeVar) -> bool {
    range.relpersistence as u8 == kinds::PERSISTENCE_TEMP
        || range.schemaname().is_some_and(|s| s == "pg_temp" || s.starts_with("pg_temp_"))
}

/// Position of a node in the parse tree.
#[derive(Clone, Copy)]
struct Place<'a> {
    depth: usize,
    /// Index of the innermost visible CTE.
    scope: Option<usize>,
    /// The innermost SELECT.
    select: Option<&'a nodes::SelectStmt>,
}

struct Walk<'a, 's> {
    found: &'s mut Statement,
    todo: Vec<(Node<'a>, Place<'a>)>,
    /// CTEs found so far, each with the index of the one that was visible before it.
    ctes: Vec<(Option<usize>, &'a str)>,
    seen: Seen,
    /// Operators, types and columns, with their schemas. Duplicates are removed at the end of the walk.
    mentions: Vec<(Access, Option<&'a str>, &'a str)>,
    /// Number of SELECTs found so far, and true if one may return another number of rows than one.
    selects: usize,
    rows_unknown: bool,
    /// Value that a column `pid` must have, and true if the processes with this ID are signaled.
    pid: Node<'a>,
    signals_pid: bool,
}

/// Copies of the statement's lists of names, for [`add_once`].
#[derive(Default)]
struct Seen {
    relations: HashSet<Name>,
    functions: HashSet<Name>,
}

/// Adds a name to a list that lacks it. Only a long list is copied to `seen`, since a short one is faster to search.
fn add_once(name: Name, list: &mut Vec<Name>, seen: &mut HashSet<Name>) {
    let is_new = if list.len() < SHORT_LIST {
        !list.contains(&name)
    } else {
        if seen.is_empty() {
            seen.extend(list.iter().cloned());
        }
        seen.insert(name.clone())
    };
    if is_new {
        list.push(name);
    }
}

impl<'a, 's> Walk<'a, 's> {
    fn new(found: &'s mut Statement) -> Self {
        Walk {
            found,
            todo: Vec::with_capacity(SHORT_LIST),
            ctes: Vec::new(),
            seen: Seen::default(),
            mentions: Vec::with_capacity(SHORT_LIST),
            selects: 0,
            rows_unknown: false,
            pid: Node::None,
            signals_pid: false,
        }
    }

    fn push(&mut self, node: Node<'a>, place: Place<'a>) {
        self.todo.push((node, place));
    }

    fn run(&mut self) -> Result<(), TooDeep> {
        while let Some((node, place)) = self.todo.pop() {
            if place.depth > MAX_DEPTH || self.names() > MAX_NAMES {
                return Err(TooDeep);
            }
            self.note_mentions(node);
            self.visit(node, place);
        }
        self.mentions.sort_unstable();
        self.mentions.dedup();
        self.found
            .mentions
            .extend(self.mentions.iter().map(|(access, schema, name)| (*access, Name::new(*schema, name))));
        if self.signals_pid {
            self.signal(self.pid);
            self.found.signaled.terminates_many = self.found.signaled.is_none()
                && self.found.functions.iter().any(|it| &*it.name == "pg_terminate_backend");
        }
        if self.found.advisory != Advisory::default() {
            let others = self.found.functions.iter().any(|name| !is_advisory_lock_function(&name.name));
            self.found.advisory.uncounted |= self.selects != 1 || self.rows_unknown || others;
        }
        Ok(())
    }

    fn names(&self) -> usize {
        self.found.relations.len() + self.found.functions.len() + self.ctes.len()
    }

    fn visit(&mut self, node: Node<'a>, place: Place<'a>) {
        match node {
            Node::SelectStmt(select) => self.select(node, select, place),
            Node::InsertStmt(s) => self.visit_write(node, s.relation(), s.with_clause(), place),
            Node::UpdateStmt(s) => self.visit_write(node, s.relation(), s.with_clause(), place),
            Node::DeleteStmt(s) => self.visit_write(node, s.relation(), s.with_clause(), place),
            Node::MergeStmt(s) => self.visit_write(node, s.relation(), s.with_clause(), place),
            Node::RangeVar(range) => self.range(range, place),
            Node::FuncCall(call) => {
                self.function(call);
                self.queue_children(node, place, None);
            }
            Node::A_Expr(expression) if expression.name().iter().filter_map(Node::as_str).eq(["="]) => {
                let left = expression.lexpr();
                let right = expression.rexpr();
                for (column, value) in [(left, right), (right, left)] {
                    if is_pid(column) {
                        self.pid = value;
                    }
                }
                self.queue_children(node, place, None);
            }
            Node::WindowDef(window) => {
                self.add_choice(|walk| {
                    Some(choice_of_window(place.select?, window, |name| walk.is_cte(name, place.scope)))
                });
                self.queue_children(node, place, None);
            }
            Node::SetToDefault(_) => self.found.sets_default = true,
            node => {
                let is_dependent = is_time_dependent(node);
                self.found.time_dependent |= is_dependent;
                self.found.has_time_keyword |= is_dependent && matches!(node, Node::A_Const(_));
                self.found.reads_transaction_time |= is_transaction_time(node);

                self.queue_children(node, place, None);
            }
        }
    }

    /// Records the names in a node that may stand for functions.
    fn note_mentions(&mut self, node: Node<'a>) {
        match node {
            // `t.f` may be `f(t)`.
            Node::ColumnRef(column) if column.fields().len() > 1 => self.mention(
                Access::Field,
                column.fields().iter().next_back().and_then(Node::as_str).into_iter(),
            ),
            Node::A_Indirection(fields) => {
                self.mentions.extend(
                    fields
                        .indirection()
                        .iter()
                        .filter_map(Node::as_str)
                        .map(|name| (Access::Call, None, name)),
                );
            }
            Node::A_Expr(expression) => {
                self.mention(Access::Operator, expression.name().iter().filter_map(Node::as_str))
            }
            Node::SubLink(link) => {
                self.mention(Access::Operator, link.oper_name().iter().filter_map(Node::as_str))
            }
            Node::TypeName(name) => {
                self.mention(Access::Type, name.names().iter().filter_map(|part| part.sval()))
            }
            _ => {}
        }
    }

    fn mention(&mut self, access: Access, mut parts: impl DoubleEndedIterator<Item = &'a str>) {
        if let Some(name) = parts.next_back() {
            self.mentions.push((access, parts.next_back(), name));
        }
    }

    fn select(&mut self, node: Node<'a>, select: &'a nodes::SelectStmt, place: Place<'a>) {
        if let Some(into) = select.into_clause()
            && let Some(range) = into.rel()
        {
            self.found.modifies = true;
            self.found.written.push(relation_name(range));
            self.found.drops_at_commit |= kinds::is_dropped_at_commit(into.on_commit);
            if is_temp(range) {
                self.found.creates_temp.push(relation_name(range));
            }
        }
        self.selects += 1;
        self.rows_unknown |= !select.from_clause().is_empty()
            || !select.values_lists().is_empty()
            || !matches!(select.where_clause(), Node::None);
        if !select.locking_clause().is_empty() {
            self.found.row_locks = true;
        }
        let scope = self.add_ctes(select.with_clause(), place);
        self.add_choice(|walk| choice_of_select(select, place.depth == 0, |name| walk.is_cte(name, scope)));
        self.add_scan(select, scope);
        self.queue_children(node, Place { scope, select: Some(select), ..place }, None);
    }

    /// Records the tables and conditions of a SELECT. Once one SELECT cannot be restricted by keys, the others do not matter.
    fn add_scan(&mut self, select: &nodes::SelectStmt, scope: Option<usize>) {
        if self.found.scans.last() == Some(&None) {
            return;
        }
        let scan = if self.found.kind == Kind::Select && self.found.scans.len() < MAX_CHOICES {
            OrderedJoin::scanned_by(select, |name| self.is_cte(name, scope))
        } else {
            None
        };
        self.found.scans.push(scan.filter(|it| it.tables.is_empty() || !it.equalities.is_empty()));
    }

    /// Records a choice of rows. Above the limit, one without a proof stands for all others.
    fn add_choice(&mut self, find: impl FnOnce(&Self) -> Option<Choice>) {
        if self.found.choices.len() <= MAX_CHOICES
            && let Some(choice) = find(self)
        {
            let is_last = self.found.choices.len() == MAX_CHOICES;
            self.found.choices.push(if is_last {
                Choice { is_final_limit: false, has_offset: false, sorts_by_positions: false, source: None }
            } else {
                choice
            });
        }
    }

    fn visit_write(
        &mut self,
        node: Node<'a>,
        target: Option<&'a nodes::RangeVar>,
        with: Option<&'a nodes::WithClause>,
        place: Place<'a>,
    ) {
        self.found.events |= match node {
            Node::InsertStmt(insert)
                if insert.on_conflict_clause().is_some_and(|it| !it.target_list().is_empty()) =>
            {
                Events::INSERT | Events::UPDATE
            }
            Node::InsertStmt(_) => Events::INSERT,
            Node::UpdateStmt(_) => Events::UPDATE,
            Node::DeleteStmt(_) => Events::DELETE,
            _ => Events::ROWS,
        };
        self.found.modifies = true;
        if let Some(range) = target {
            let name = relation_name(range);
            if !self.found.written.contains(&name) {
                self.found.written.push(name.clone());
            }
            self.relation(name);
        }
        let scope = self.add_ctes(with, place);
        self.queue_children(node, Place { scope, ..place }, target);
    }

    /// Queues the CTEs of a WITH clause, and returns the scope of the query that the clause belongs to.
    fn add_ctes(&mut self, with: Option<&'a nodes::WithClause>, place: Place<'a>) -> Option<usize> {
        let Some(with) = with else { return place.scope };
        let mut scope = place.scope;
        let mut queries = Vec::new();
        for cte in with.ctes() {
            queries.push((cte.ctequery(), scope));
            self.ctes.push((scope, cte.ctename().unwrap_or_default()));
            scope = Some(self.ctes.len() - 1);
        }
        for (query, before) in queries {
            // Without RECURSIVE a CTE sees only those written before it.
            let visible = if with.recursive { scope } else { before };
            self.push(query, Place { depth: place.depth + 1, scope: visible, select: None });
        }
        scope
    }

    /// Queues the children of a node, except for those that were handled already.
    fn queue_children(&mut self, node: Node<'a>, place: Place<'a>, target: Option<&'a nodes::RangeVar>) {
        let first = self.todo.len();
        let below = Place { depth: place.depth + 1, ..place };
        children(node, |child| match child {
            // FOR UPDATE OF names aliases, not relations.
            Node::LockingClause(_) | Node::WithClause(_) | Node::IntoClause(_) | Node::Alias(_) => {}
            Node::RangeVar(range) if target.is_some_and(|t| std::ptr::eq(t, range)) => {}
            child => self.todo.push((child, below)),
        });
        if let Some(added) = self.todo.get_mut(first..) {
            added.reverse();
        }
    }

    fn range(&mut self, range: &'a nodes::RangeVar, place: Place<'a>) {
        let name = range.relname().unwrap_or_default();
        if range.schemaname().is_none() && self.is_cte(name, place.scope) {
            return;
        }
        self.relation(relation_name(range));
    }

    fn is_cte(&self, name: &str, mut scope: Option<usize>) -> bool {
        while let Some((before, cte)) = scope.and_then(|index| self.ctes.get(index)) {
            if *cte == name {
                return true;
            }
            scope = *before;
        }
        false
    }

    fn relation(&mut self, name: Name) {
        add_once(name, &mut self.found.relations, &mut self.seen.relations);
    }

    fn function(&mut self, call: &'a nodes::FuncCall) {
        let Some(name) = qualified_name(call.funcname()) else { return };
        if matches!(name.schema.as_deref(), None | Some("pg_catalog")) {
            match &*name.name {
                "set_config" => self.found.set_config.push(set_config(call.args())),
                "current_setting" => {
                    let setting = call.args().iter().next().and_then(constant);
                    self.found.reads_role_setting |=
                        setting.is_none_or(|name| is_role_setting(name.as_bytes()));
                }
                "pg_terminate_backend" | "pg_cancel_backend" => {
                    let pid = call.args().iter().next().unwrap_or(Node::None);
                    self.signals_pid = is_pid(pid);
                    self.signal(pid);
                }
                name if is_transaction_time_function(name) => self.found.reads_transaction_time = true,
                name => count_advisory_lock(name, &mut self.found.advisory),
            }
        }
        add_once(name, &mut self.found.functions, &mut self.seen.functions);
    }

    /// Records constants or a parameter as the IDs of processes that the statement signals.
    fn signal(&mut self, pid: Node<'a>) {
        self.found.signaled.pids = constant_pids(pid);
        let pid = if let Node::TypeCast(cast) = pid { cast.arg() } else { pid };
        if let Node::ParamRef(parameter) = pid {
            self.found.signaled.parameter = u16::try_from(parameter.number).ok();
        }
    }
}

/// Returns the constants of a value, of a list for IN, or of an array for ANY.
fn constant_pids(node: Node<'_>) -> Vec<i32> {
    let members = match node {
        Node::NodeList(list) => list,
        Node::A_ArrayExpr(array) => array.elements(),
        Node::TypeCast(cast) if matches!(cast.arg(), Node::A_ArrayExpr(_)) => {
            return constant_pids(cast.arg());
        }
        value => {
            let text = constant(value).unwrap_or_default();
            let numbers = text.trim_matches(['{', '}']).split(',');
            return numbers.filter_map(|number| number.trim().parse().ok()).collect();
        }
    };
    members.iter().filter_map(constant).filter_map(|number| number.parse().ok()).collect()
}

/// True for a column `pid`, as in `pg_stat_activity`.
fn is_pid(node: Node<'_>) -> bool {
    matches!(node, Node::ColumnRef(column) if column.fields().iter().next_back().and_then(Node::as_str) == Some("pid"))
}

#[test]
fn names_are_listed_once_in_short_and_long_lists() {
    for count in [1, SHORT_LIST - 1, SHORT_LIST, SHORT_LIST + 1, 3 * SHORT_LIST] {
        let names: Vec<_> = (0..count).map(|number| Name::new(None, &format!("n{number}"))).collect();
        let items: Vec<_> = names.iter().chain(&names).map(|name| format!("{name}, {name}()")).collect();
        let query = crate::parse_query(&format!("SELECT 1 FROM {}", items.join(", ")));
        let statement = query.single().unwrap();
        assert_eq!((&statement.relations, &statement.functions), (&names, &names));
    }
}
