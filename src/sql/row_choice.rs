//! Finds where a SELECT chooses rows by their position: LIMIT, FETCH FIRST, OFFSET, DISTINCT ON and window functions. Pure.
//!
//! `catalog::row_choice` decides whether that choice depends on the plan. Texts that differ in their literals share a parse
//! result, so no value counts here: `ORDER BY 1` names no column.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::collect::relation_name;
use super::statement::{Name, ParsedQuery};
use super::tokens::{marks, scan};
use crate::pg_parse::kinds::{A_Expr_Kind, BoolExprType, JoinType};
use crate::pg_parse::{Node, nodes};

/// Limits for the work of a proof. Further columns and conditions are ignored, which only weakens it.
const MAX_TABLES: usize = 16;
const MAX_ITEMS: usize = 64;

/// Types to which a constant may be cast. Several keys can be equal to one `float8`, or to one `char(n)`.
const EXACT_TYPES: [&str; 7] = ["int2", "int4", "int8", "numeric", "text", "varchar", "uuid"];

/// A place at which a statement chooses rows by their position.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Choice {
    /// The choice only cuts off the end of the statement's result, unless the text has a nonzero offset.
    pub is_final_limit: bool,
    /// The choice has a literal offset next to its limit.
    pub has_offset: bool,
    /// The statement is a SELECT DISTINCT with one constant sort key for each column. See [`has_distinct_positions`].
    pub sorts_by_positions: bool,
    /// `None`: the rows do not come from a plain join of named relations.
    pub source: Option<OrderedJoin>,
}

/// The rows among which a statement chooses.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OrderedJoin {
    pub tables: Vec<Name>,
    pub equalities: Vec<Equality>,
    /// The plain columns among the sort keys.
    pub order: Vec<Column>,
}

/// A condition `column = other`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Equality {
    pub column: Column,
    /// `None`: a constant or a parameter.
    pub other: Option<Column>,
    /// The tables whose rows must meet it. An outer join keeps the rows of its other side in any case.
    pub tables: Range<usize>,
}

/// A reference to a column.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Column {
    /// Index of its table, if the text names that.
    pub table: Option<usize>,
    pub name: Box<str>,
}

impl Choice {
    /// Estimates its memory in bytes.
    pub(super) fn memory(&self) -> usize {
        size_of::<Choice>() + self.source.as_ref().map_or(0, OrderedJoin::memory)
    }
}

impl OrderedJoin {
    /// Returns the rows that a SELECT scans, without an order.
    pub(super) fn scanned_by(
        select: &nodes::SelectStmt,
        is_cte: impl Fn(&str) -> bool,
    ) -> Option<OrderedJoin> {
        FromClause::of(select, is_cte).map(|from| from.with_order(Vec::new()))
    }

    /// Estimates its memory in bytes.
    pub(super) fn memory(&self) -> usize {
        (self.tables.len() + 2 * self.equalities.len() + self.order.len()) * Name::MEMORY
    }
}

/// True if the source of a function has the words of such a choice.
pub fn may_choose_rows(source: &str) -> bool {
    scan(source).0.windows(2).any(|pair| {
        let is = |at: usize, word: &str| pair.get(at).is_some_and(|it| it.is_word(source, word));
        ["limit", "offset", "fetch", "over"].iter().any(|word| is(0, word) || is(1, word))
            || (is(0, "distinct") && is(1, "on"))
    })
}

/// True if the text of a query has a literal offset that does not begin with 0. Cheaper than `final_limit`, but no proof if false.
#[inline]
pub fn skips_rows(query: &ParsedQuery, text: &[u8]) -> bool {
    const WORD: &[u8] = b"offset";
    query.statements.iter().flat_map(|it| &it.choices).any(|it| it.is_final_limit && it.has_offset)
        && text
            .windows(WORD.len())
            .rposition(|word| word.eq_ignore_ascii_case(WORD))
            .is_none_or(|at| !text[at + WORD.len()..].trim_ascii_start().starts_with(b"0"))
}

/// Returns the choice that the clauses of a SELECT make, unless all its rows are equal or its text excludes ties.
pub(super) fn choice_of_select(
    select: &nodes::SelectStmt,
    is_outermost: bool,
    is_cte: impl Fn(&str) -> bool,
) -> Option<Choice> {
    let is_present = |node: Node<'_>| !matches!(node, Node::None);
    // Next to a limit, the text decides whether a literal offset is 0 (`final_limit`).
    let has_offset = is_present(select.limit_count()) && matches!(select.limit_offset(), Node::A_Const(_));
    let skips_rows =
        (is_present(select.limit_offset()) && !has_offset) || select.distinct_clause().iter().any(is_present);
    let is_constant =
        || is_plain(select) && select.target_list().iter().all(|it| matches!(it.val(), Node::A_Const(_)));
    if (!skips_rows && !is_present(select.limit_count())) || is_constant() || sorts_distinct_rows(select) {
        return None;
    }
    let source = FromClause::of(select, is_cte).map(|from| {
        let keys = select.sort_clause().iter().filter(|it| it.use_op().is_empty()).take(MAX_ITEMS);
        from.with_order(keys.filter_map(|it| from.sort_column(select, it.node())).collect())
    });
    let sorts_by_positions = is_outermost && has_position_for_each_column(select);
    Some(Choice { is_final_limit: is_outermost && !skips_rows, has_offset, sorts_by_positions, source })
}

/// True for DISTINCT without ON.
fn is_distinct(select: &nodes::SelectStmt) -> bool {
    !select.distinct_clause().is_empty() && select.distinct_clause().iter().all(|it| matches!(it, Node::None))
}

/// True if a target may stand for several columns, as `t.*` and `(a).*` do, even with an alias.
fn may_expand(value: Node<'_>) -> bool {
    matches!(value, Node::ColumnRef(_) | Node::A_Indirection(_)) && column_path(value).is_none()
}

/// True for a SELECT DISTINCT whose sort keys are constants, and as many as its columns.
fn has_position_for_each_column(select: &nodes::SelectStmt) -> bool {
    let count = select.sort_clause().iter().count();
    is_distinct(select)
        && count <= MAX_ITEMS
        && count == select.target_list().iter().count()
        && select.sort_clause().iter().all(|it| matches!(it.node(), Node::A_Const(_)))
        && !select.target_list().iter().any(|it| may_expand(it.val()))
}

/// True if the outermost ORDER BY consists of plain positions, and repeats none. The server rejects those without a column.
pub fn has_distinct_positions(text: &[u8]) -> bool {
    std::str::from_utf8(text).ok().and_then(sort_positions).is_some_and(|mut positions| {
        positions.sort_unstable();
        positions.is_sorted_by(|left, right| left < right)
    })
}

/// Returns the positions between the outermost ORDER BY and its limit; `None` if there is anything else.
fn sort_positions(text: &str) -> Option<Vec<u16>> {
    let words = marks(text)?;
    let at = words.windows(2).position(|it| it[0].is_word(text, "order") && it[1].is_word(text, "by"))?;
    let end = words
        .iter()
        .skip(at)
        .find(|it| ["limit", "offset", "fetch"].iter().any(|word| it.is_word(text, word)))?;
    let is_direction =
        |word: &str| ["asc", "desc", "nulls", "first", "last"].iter().any(|it| word.eq_ignore_ascii_case(it));
    let position_of = |key: &str| {
        let mut parts = key.split_ascii_whitespace();
        let position = parts.next()?.parse::<u16>().ok()?;
        parts.all(is_direction).then_some(position)
    };
    text.get(words.get(at + 1)?.end..end.start)?.split(',').map(position_of).collect()
}

/// True for a SELECT DISTINCT that is ordered by all its columns. It removes duplicates by the equality of that order.
fn sorts_distinct_rows(select: &nodes::SelectStmt) -> bool {
    if !is_distinct(select) {
        return false;
    }
    let sorted = select.sort_clause().iter().filter(|it| it.use_op().is_empty()).take(MAX_ITEMS);
    let keys: Vec<Vec<String>> = sorted.map(|it| column_path(it.node()).unwrap_or_default()).collect();
    let has_one_target = select.target_list().iter().count() == 1;
    !keys.is_empty()
        && select.target_list().iter().all(|target| {
            let path = column_path(target.val()).unwrap_or_default();
            if may_expand(target.val()) {
                return false;
            }
            let name = target.name().or(path.last().map(String::as_str));
            let is_target = |key: &Vec<String>| match key.as_slice() {
                [] => false,
                // An unqualified key means the result column of that name.
                [only] => name == Some(only.as_str()),
                _ => *key == path,
            };
            // With DISTINCT, the server accepts only result columns as sort keys.
            has_one_target || keys.iter().any(is_target)
        })
}

/// Returns the parts of a reference to one column.
fn column_path(node: Node<'_>) -> Option<Vec<String>> {
    let Node::ColumnRef(column) = node else { return None };
    column.fields().iter().map(Node::as_str).map(|part| part.map(str::to_owned)).collect()
}

/// Returns the choice that a window of this SELECT makes.
pub(super) fn choice_of_window(
    select: &nodes::SelectStmt,
    window: &nodes::WindowDef,
    is_cte: impl Fn(&str) -> bool,
) -> Choice {
    let sorted = window.order_clause().iter().filter(|it| it.use_op().is_empty()).map(|it| it.node());
    let keys = window.partition_clause().iter().chain(sorted).take(MAX_ITEMS);
    let source = FromClause::of(select, is_cte)
        .map(|from| from.with_order(keys.filter_map(|key| from.column(key)).collect()));
    Choice { is_final_limit: false, has_offset: false, sorts_by_positions: false, source }
}

/// True unless it is VALUES or a set operation.
fn is_plain(select: &nodes::SelectStmt) -> bool {
    select.larg().is_none() && select.values_lists().is_empty()
}

/// The relations of a SELECT, and its conditions with [`Equality::tables`].
#[derive(Default)]
struct FromClause<'a> {
    ranges: Vec<&'a nodes::RangeVar>,
    conditions: Vec<(Node<'a>, Range<usize>)>,
}

impl<'a> FromClause<'a> {
    fn of(select: &'a nodes::SelectStmt, is_cte: impl Fn(&str) -> bool) -> Option<FromClause<'a>> {
        let mut from = FromClause::default();
        select.from_clause().iter().try_for_each(|item| from.add(item, 0))?;
        from.conditions.push((select.where_clause(), 0..from.ranges.len()));
        // Grouping sets return a row several times.
        let has_sets = select.group_clause().iter().any(|it| matches!(it, Node::GroupingSet(_)));
        let has_cte =
            from.ranges.iter().any(|it| it.schemaname().is_none() && it.relname().is_none_or(&is_cte));
        (is_plain(select) && !has_sets && !has_cte).then_some(from)
    }

    fn add(&mut self, item: Node<'a>, depth: usize) -> Option<()> {
        let start = self.ranges.len();
        match item {
            _ if start.max(depth) >= MAX_TABLES => return None,
            Node::RangeVar(range) if range.alias().is_none_or(|it| it.colnames().is_empty()) => {
                self.ranges.push(range);
            }
            Node::JoinExpr(join) if join.alias().is_none() => {
                self.add(join.larg(), depth + 1)?;
                let middle = self.ranges.len();
                self.add(join.rarg(), depth + 1)?;
                let tables = match join.jointype {
                    JoinType::JOIN_INNER => start..self.ranges.len(),
                    JoinType::JOIN_LEFT => middle..self.ranges.len(),
                    JoinType::JOIN_RIGHT => start..middle,
                    _ => return None,
                };
                self.conditions.push((join.quals(), tables));
            }
            _ => return None,
        }
        Some(())
    }

    fn with_order(&self, order: Vec<Column>) -> OrderedJoin {
        let mut equalities = Vec::new();
        let mut todo = self.conditions.clone();
        while let Some((condition, tables)) = todo.pop()
            && equalities.len() < MAX_ITEMS
        {
            match condition {
                Node::BoolExpr(all) if all.boolop == BoolExprType::AND_EXPR => {
                    todo.extend(all.args().iter().map(|part| (part, tables.clone())));
                }
                Node::A_Expr(it)
                    if it.kind == A_Expr_Kind::AEXPR_OP
                        && it.name().iter().filter_map(Node::as_str).eq(["="]) =>
                {
                    let mut add =
                        |column, other| equalities.push(Equality { column, other, tables: tables.clone() });
                    match (self.column(it.lexpr()), self.column(it.rexpr())) {
                        (Some(left), Some(right)) => {
                            add(left.clone(), Some(right.clone()));
                            add(right, Some(left));
                        }
                        (Some(column), None) if is_exact_value(it.rexpr()) => add(column, None),
                        (None, Some(column)) if is_exact_value(it.lexpr()) => add(column, None),
                        _ => {}
                    }
                }
                _ => {}
            }
        }
        OrderedJoin { tables: self.ranges.iter().map(|it| relation_name(it)).collect(), equalities, order }
    }

    /// Returns the column that an expression names; `None` also for a table of an outer query.
    fn column(&self, node: Node<'_>) -> Option<Column> {
        let Node::ColumnRef(column) = node else { return None };
        let mut parts = column.fields().iter();
        let name = parts.next_back()?.as_str()?;
        let table = match (parts.next_back(), parts.next_back(), parts.next_back()) {
            (None, ..) => None,
            (Some(table), None, _) => Some(self.table_position(None, table.as_str()?)?),
            (Some(table), Some(schema), None) => {
                Some(self.table_position(Some(schema.as_str()?), table.as_str()?)?)
            }
            _ => return None,
        };
        Some(Column { table, name: Box::from(name) })
    }

    /// Returns the index of the table that the qualifier of a column names.
    fn table_position(&self, schema: Option<&str>, table: &str) -> Option<usize> {
        self.ranges.iter().position(|range| match range.alias() {
            Some(alias) => schema.is_none() && alias.aliasname() == Some(table),
            None => range.relname() == Some(table) && (schema.is_none() || range.schemaname() == schema),
        })
    }

    /// Like `column`, for ORDER BY. There the name of a result column comes first, as in `SELECT day AS id`.
    fn sort_column(&self, select: &nodes::SelectStmt, key: Node<'_>) -> Option<Column> {
        let column = self.column(key)?;
        if column.table.is_some() {
            return Some(column);
        }
        for target in select.target_list().iter() {
            let name = match (target.name(), target.val()) {
                (Some(name), _) => Some(name),
                (_, Node::ColumnRef(it)) => it.fields().iter().next_back().and_then(Node::as_str),
                (_, Node::FuncCall(it)) => it.funcname().iter().next_back().and_then(Node::as_str),
                // The server may derive a name from a part of the expression.
                _ => return None,
            };
            if name == Some(&*column.name) {
                return self.column(target.val());
            }
        }
        Some(column)
    }
}

/// True for a constant or a parameter, unless a cast may make its comparison inexact.
fn is_exact_value(node: Node<'_>) -> bool {
    let is_value = |node: Node<'_>| matches!(node, Node::A_Const(_) | Node::ParamRef(_));
    let Node::TypeCast(cast) = node else { return is_value(node) };
    let name = cast.type_name().and_then(|it| it.names().iter().next_back()?.sval());
    is_value(cast.arg()) && name.is_some_and(|name| EXACT_TYPES.contains(&name))
}
