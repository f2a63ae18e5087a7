//! Finds the columns that a stored tree compares with a function without arguments, as in `pid = pg_backend_pid()`. Pure.
//!
//! [`sql::call_uses`] does the same for sources, and `node_tree` describes the format.

use super::node_tree::next_token;
use super::schema_cache::{FIRST_USER_OID, Oid};

/// OIDs of the operator `=` for integers, `oid`, `numeric`, `text` and `xid8`.
const EQUALITIES: [Oid; 8] = [15, 96, 410, 416, 607, 1752, 98, 5068];

/// OIDs of `txid_current`, `pg_current_xact_id`, and their forms with `_if_assigned`.
const TRANSACTION_IDS: [Oid; 4] = [2943, 3348, 5059, 5060];

/// A column that a tree compares with the result of a function.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct TreeSearch {
    pub(super) column: Column,
    pub(super) function: Oid,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Column {
    /// The column with this number in the table to which the tree belongs.
    Own(u32),
    /// The column with this number in a relation of users.
    Of(Oid, u32),
    /// A column of a system view or of a subquery.
    Other,
}

/// What an expression stands for, apart from casts and subqueries around it.
#[derive(Clone, Copy)]
enum Operand {
    Column(Column),
    Call(Oid),
    /// The result of the subquery in `… IN (SELECT …)`.
    Parameter,
    Other,
}

/// A node that is still open.
#[derive(Default)]
struct Node<'a> {
    name: &'a str,
    /// The OID of its function, operator or relation. For a variable: the number of its relation in the query.
    object: u32,
    column: u32,
    /// For a variable: the number of queries that lie between it and its own.
    levels_up: usize,
    is_cast: bool,
    /// Its child nodes. For a query: only its result columns.
    operands: Vec<Operand>,
}

/// Returns the searches in a tree. There are none if it also searches by the ID of the transaction, because it then finds no row
/// of an earlier transaction.
pub(super) fn scan(mut text: &str) -> Vec<TreeSearch> {
    let mut searches = Vec::new();
    if !text.contains(":inputcollid 0 :args <>") || !text.contains("{OPEXPR") {
        return searches;
    }
    let mut open: Vec<Node<'_>> = Vec::new();
    // The range table of each open query: the OIDs of its relations, with 0 for other entries.
    let mut queries: Vec<Vec<Oid>> = Vec::new();
    let mut previous = "";
    while let Some(token) = next_token(&mut text) {
        match (token, open.last_mut()) {
            ("{", _) => {
                let name = next_token(&mut text).unwrap_or_default();
                queries.extend((name == "QUERY").then(Vec::new));
                open.push(Node { name, ..Node::default() });
            }
            ("}", _) => {
                let node = open.pop().unwrap_or_default();
                let operand = end_node(&node, &mut queries, &mut searches);
                if let Some(parent) =
                    open.last_mut().filter(|it| it.name != "QUERY" || node.name == "TARGETENTRY")
                {
                    parent.operands.push(operand);
                }
            }
            (_, Some(node)) if let Ok(number) = token.parse::<u32>() => match previous {
                ":funcid" | ":opno" | ":relid" | ":varno" => node.object = number,
                ":varattno" => node.column = number,
                ":varlevelsup" => node.levels_up = number as usize,
                ":funcformat" => node.is_cast = matches!(number, 1 | 2),
                _ => {}
            },
            _ => {}
        }
        previous = token;
    }
    if searches.iter().any(|it| TRANSACTION_IDS.contains(&it.function)) { Vec::new() } else { searches }
}

/// Records a complete node, and returns what it stands for.
fn end_node(node: &Node<'_>, queries: &mut Vec<Vec<Oid>>, searches: &mut Vec<TreeSearch>) -> Operand {
    let is_comparison =
        node.name == "SUBLINK" || (node.name == "OPEXPR" && EQUALITIES.contains(&node.object));
    match (node.name, &node.operands[..]) {
        (
            _,
            &[Operand::Column(column), Operand::Call(function)]
            | &[Operand::Call(function), Operand::Column(column)],
        ) if is_comparison => {
            searches.push(TreeSearch { column, function });
        }
        // The SUBLINK around this comparison has the column.
        (_, &[call @ Operand::Call(_), Operand::Parameter]) if is_comparison => return call,
        ("VAR", _) => {
            let Some(query) = queries.iter().rev().nth(node.levels_up) else {
                return Operand::Column(Column::Own(node.column));
            };
            let relation = (node.object as usize).checked_sub(1).and_then(|at| query.get(at));
            let relation = relation.filter(|oid| **oid >= FIRST_USER_OID);
            return Operand::Column(relation.map_or(Column::Other, |oid| Column::Of(*oid, node.column)));
        }
        ("PARAM", _) => return Operand::Parameter,
        ("FUNCEXPR", []) => return Operand::Call(node.object),
        ("FUNCEXPR", &[value, ..]) if node.is_cast => return value,
        ("COERCEVIAIO" | "RELABELTYPE" | "SUBLINK" | "TARGETENTRY", &[value]) => return value,
        ("QUERY", columns) => {
            queries.pop();
            return columns.first().copied().unwrap_or(Operand::Other);
        }
        ("RTE" | "RANGETBLENTRY", _) => {
            if let Some(query) = queries.last_mut() {
                query.push(node.object);
            }
        }
        _ => {}
    }
    Operand::Other
}
