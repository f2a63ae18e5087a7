//! Writes column defaults into an INSERT if their value differs by server (time, random values).
//!
//! They are then calls like any other, which [`super::volatile_calls`] replaces. Pure: the caller asks a
//! server for the columns of the table.

use serde::{Deserialize, Serialize};

use super::collect::relation_name;
use super::newer_syntax::with_statements;
use super::quote_ident;
use super::statement::Name;
use super::tokens::{Mark, marks};
use super::volatile_calls::{NotReplicable, find_volatile_calls};
use crate::pg_parse::{Node, nodes};

/// Columns of a table, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Columns(Vec<Column>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Column {
    name: String,
    /// Default expression, if its value differs by server.
    default: Option<String>,
}

/// Separators between columns, and between the name and the default of a column.
const SEPARATORS: [char; 2] = ['\u{1}', '\u{2}'];

impl Columns {
    /// Parses the answer to [`Columns::columns_query`].
    pub fn parse(answer: &str) -> Columns {
        let column = |text: &str| {
            let (name, default) = text.split_once(SEPARATORS[1])?;
            let is_volatile = |default: &&str| {
                let insert = format!("INSERT INTO t VALUES ({default})");
                // A default that cannot be checked here, for example because it is too long, is written out and checked with the statement.
                !find_volatile_calls(&insert).is_ok_and(|calls| calls.is_empty() && !calls.uses_random())
            };
            let default = Some(default).filter(is_volatile).map(str::to_owned);
            Some(Column { name: name.to_owned(), default })
        };
        Columns(answer.split(SEPARATORS[0]).filter_map(column).collect())
    }

    /// Returns the query for the columns of a table, given as an expression of type regclass.
    pub fn columns_query(table: &str) -> String {
        format!(
            "SELECT pg_catalog.string_agg(attname || pg_catalog.chr(2) || coalesce(CASE WHEN attgenerated \
             OPERATOR(pg_catalog.=) '' THEN pg_catalog.pg_get_expr(adbin, adrelid) END, ''), pg_catalog.chr(1) ORDER BY attnum) \
             FROM pg_catalog.pg_attribute LEFT JOIN pg_catalog.pg_attrdef ON adrelid OPERATOR(pg_catalog.=) attrelid \
             AND adnum OPERATOR(pg_catalog.=) attnum WHERE attrelid OPERATOR(pg_catalog.=) {table} \
             AND attnum OPERATOR(pg_catalog.>) 0 AND NOT attisdropped"
        )
    }

    /// Returns the names of the columns with defaults that differ by server, and these defaults.
    pub(super) fn volatile_defaults(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().filter_map(|column| Some((column.name.as_str(), column.default.as_deref()?)))
    }

    /// True if no default differs by server.
    pub fn is_deterministic(&self) -> bool {
        self.0.iter().all(|column| column.default.is_none())
    }

    /// Returns the number of columns; `None` if there is no such relation.
    pub fn count(&self) -> Option<usize> {
        (!self.0.is_empty()).then_some(self.0.len())
    }

    /// Returns the text, one INSERT into the table, with such defaults written out; `None` if not needed.
    /// `star_width`: number of columns of [`star_source`].
    ///
    /// # Errors
    /// The defaults cannot be written into a statement of this form.
    pub fn expand_defaults(
        &self,
        text: &str,
        star_width: Option<usize>,
    ) -> Result<Option<String>, NotReplicable> {
        if self.is_deterministic() {
            return Ok(None);
        }
        let edits = with_statements(text, |statements| match statements {
            [Node::InsertStmt(insert)] => self.edits(text, insert, star_width),
            [Node::CopyStmt(copy)] => self
                .includes_volatile_columns(copy)
                .then(Vec::new)
                .ok_or_else(|| not_replicable("a COPY without this column")),
            _ => Err(NotReplicable("a default in a query with several statements".to_owned())),
        });
        let mut edits =
            edits.unwrap_or_else(|_| Err(not_replicable("a text that cannot be parsed as a whole")))?;
        if edits.is_empty() {
            return Ok(None);
        }
        edits.sort_by_key(|edit| edit.at);
        let mut out = String::new();
        let mut from = 0;
        for Edit { at, length, text: new } in edits {
            out.push_str(text.get(from..at).unwrap_or_default());
            out.push_str(&new);
            from = at + length;
        }
        out.push_str(text.get(from..).unwrap_or_default());
        Ok(Some(out))
    }

    /// True if the data of a COPY includes all columns with such defaults.
    fn includes_volatile_columns(&self, copy: &nodes::CopyStmt) -> bool {
        let named: Vec<&str> = copy.attlist().iter().filter_map(Node::as_str).collect();
        let is_there = |column: &Column| column.default.is_none() || named.contains(&column.name.as_str());
        named.is_empty() || self.0.iter().all(is_there)
    }

    fn edits(
        &self,
        text: &str,
        insert: &nodes::InsertStmt,
        star_width: Option<usize>,
    ) -> Result<Vec<Edit>, NotReplicable> {
        let named: Vec<&str> = insert.cols().iter().filter_map(name_of).collect();
        let select = match insert.select_stmt() {
            Node::SelectStmt(select) => Some(select),
            _ => None,
        };
        let rows: Vec<Vec<Node<'_>>> =
            select.map_or_else(Vec::new, |select| select.values_lists().iter().map(values_of).collect());
        let width = match (rows.first(), select) {
            _ if !named.is_empty() => named.len(),
            (Some(row), _) => row.len(),
            (None, None) => 0,
            (None, Some(select)) => query_width(select, star_width)
                .ok_or_else(|| not_replicable("an INSERT ... SELECT * without column names"))?,
        };
        let filled: Vec<&Column> = if named.is_empty() {
            self.0.iter().take(width).collect()
        } else {
            named.iter().filter_map(|name| self.0.iter().find(|column| column.name == *name)).collect()
        };
        let missing: Vec<&Column> = self
            .0
            .iter()
            .filter(|column| column.default.is_some() && !filled.iter().any(|one| one.name == column.name))
            .collect();
        let mut edits = Vec::new();
        for row in &rows {
            for (value, column) in row.iter().zip(&filled) {
                if let Node::SetToDefault(default) = value
                    && let Some(expression) = &column.default
                {
                    let at = usize::try_from(default.location).unwrap_or(text.len());
                    edits.push(Edit { at, length: "DEFAULT".len(), text: format!("({expression})") });
                }
            }
        }
        if missing.is_empty() {
            return Ok(edits);
        }
        let names: Vec<String> = missing.iter().map(|column| quote_ident(&column.name)).collect();
        let values: Vec<&str> = missing.iter().filter_map(|column| column.default.as_deref()).collect();
        let names = names.join(", ");
        let values = values.join(", ");
        let marks = marks(text).ok_or_else(|| not_replicable("a statement that could not be parsed"))?;
        let into = marks.iter().position(|mark| mark.is_word(text, "into"));
        let marks = marks.get(into.unwrap_or(0) + 1..).unwrap_or_default();
        let word =
            |words: &[&str]| marks.iter().position(|mark| words.iter().any(|word| mark.is_word(text, word)));
        let no_place = || not_replicable("an INSERT of this form");
        // Insert the names of the columns.
        let behind = if named.is_empty() {
            let filled: String = filled.iter().map(|column| quote_ident(&column.name) + ", ").collect();
            let at = word(&["overriding", "default", "values", "select", "with"]).ok_or_else(no_place)?;
            if marks.iter().take(at).any(Mark::is_close) {
                return Err(no_place());
            }
            let start = marks.get(at).ok_or_else(no_place)?.start;
            edits.push(insertion(start, format!("({filled}{names}) ")));
            at
        } else {
            let at = marks.iter().position(|mark| mark.is_close()).ok_or_else(no_place)?;
            edits.push(insertion(marks.get(at).ok_or_else(no_place)?.start, format!(", {names}")));
            at
        };
        let source = marks.get(behind..).unwrap_or_default();
        edits.extend(value_edits(text, source, select, &values).ok_or_else(no_place)?);
        Ok(edits)
    }
}

fn insertion(at: usize, text: String) -> Edit {
    Edit { at, length: 0, text }
}

/// Returns the edits that add `values` to each row of an INSERT; `None` if there is no place for them. `source`: the marks
/// from the end of the column names on, or from the place for them.
fn value_edits(
    text: &str,
    source: &[Mark],
    select: Option<&nodes::SelectStmt>,
    values: &str,
) -> Option<Vec<Edit>> {
    const AFTER_TARGETS: &str = "from where group having window order limit offset fetch for on returning";
    let from_word = |word: &str| source.get(source.iter().position(|mark| mark.is_word(text, word))?..);
    let Some(select) = select else {
        let start = from_word("default")?.first()?.start;
        let end = from_word("values")?.first()?.end;
        return Some(vec![Edit { at: start, length: end - start, text: format!("VALUES ({values})") }]);
    };
    let rows = select.values_lists().iter().count();
    if rows > 0 {
        let closes = from_word("values")?.iter().filter(|mark| mark.is_close()).take(rows);
        let edits: Vec<Edit> = closes.map(|mark| insertion(mark.start, format!(", {values}"))).collect();
        return (edits.len() == rows).then_some(edits);
    }
    if select.larg().is_none() && select.distinct_clause().is_empty() {
        let is_end =
            |mark: &&Mark| mark.is_end() || AFTER_TARGETS.split(' ').any(|word| mark.is_word(text, word));
        let end = from_word("select")?.iter().find(is_end).map_or(text.len(), |mark| mark.start);
        return Some(vec![insertion(end, format!(", {values} "))]);
    }
    if from_word("overriding").is_some() {
        return None;
    }
    // The values are added around the whole query.
    let first = source.first()?;
    let start = if first.is_close() { first.end } else { first.start };
    let is_end = |(at, mark): &(usize, &Mark)| {
        let is_conflict = || source.get(at + 1).is_some_and(|next| next.is_word(text, "conflict"));
        mark.is_end() || mark.is_word(text, "returning") || (mark.is_word(text, "on") && is_conflict())
    };
    let end = source.iter().enumerate().find(is_end).map_or(text.len(), |(_, mark)| mark.start);
    let head = format!(" SELECT pgbalancer.*, {values} FROM (");
    Some(vec![insertion(start, head), insertion(end, ") AS pgbalancer ".to_owned())])
}

/// Returns the relation whose columns `*` stands for in an `INSERT ... SELECT *` without column names.
pub fn star_source(text: &str) -> Option<Name> {
    let source = |statements: &[Node<'_>]| {
        let [Node::InsertStmt(insert)] = statements else { return None };
        let Node::SelectStmt(select) = insert.select_stmt() else { return None };
        let select = first_select(select);
        let mut relations = select.from_clause().iter();
        match (relations.next(), relations.next()) {
            (Some(Node::RangeVar(relation)), None) if insert.cols().is_empty() => {
                select.target_list().iter().any(is_star).then(|| relation_name(relation))
            }
            _ => None,
        }
    };
    with_statements(text, source).ok().flatten()
}

/// Returns the number of columns of a query.
fn query_width(select: &nodes::SelectStmt, star_width: Option<usize>) -> Option<usize> {
    let targets = first_select(select).target_list().iter();
    targets.map(|target| if is_star(target) { star_width } else { Some(1) }).sum()
}

/// Returns the first SELECT of a UNION.
fn first_select(mut select: &nodes::SelectStmt) -> &nodes::SelectStmt {
    while let Some(first) = select.larg() {
        select = first;
    }
    select
}

fn is_star(target: &nodes::ResTarget) -> bool {
    match target.val() {
        Node::ColumnRef(column) => column.fields().iter().any(|field| matches!(field, Node::A_Star(_))),
        _ => false,
    }
}

/// Replacement of a part of the text.
struct Edit {
    at: usize,
    length: usize,
    text: String,
}

fn not_replicable(form: &str) -> NotReplicable {
    NotReplicable(format!("a default (now(), gen_random_uuid() ...) in {form}"))
}

fn values_of<'a>(row: Node<'a>) -> Vec<Node<'a>> {
    match row {
        Node::NodeList(values) => values.iter().collect(),
        _ => Vec::new(),
    }
}

fn name_of<'a>(column: Node<'a>) -> Option<&'a str> {
    match column {
        Node::ResTarget(target) => target.name(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differing_defaults_are_written_out() {
        let columns =
            Columns::parse("n\u{2}nextval('s')\u{1}a\u{2}\u{1}At\u{2}now()\u{1}u\u{2}gen_random_uuid()");
        for (text, expected) in [
            (
                "INSERT INTO t (a) VALUES (1), ((2))",
                "INSERT INTO t (a, \"At\", \"u\") VALUES (1, now(), gen_random_uuid()), ((2), now(), gen_random_uuid())",
            ),
            (
                "insert into s.t as x(a, u) values (')', 'u') on conflict (a) do nothing",
                "insert into s.t as x(a, u, \"At\") values (')', 'u', now()) on conflict (a) do nothing",
            ),
            (
                "INSERT INTO t VALUES (1, $1) RETURNING (n)",
                "INSERT INTO t (\"n\", \"a\", \"At\", \"u\") VALUES (1, $1, now(), gen_random_uuid()) RETURNING (n)",
            ),
            (
                "INSERT INTO t DEFAULT VALUES",
                "INSERT INTO t (\"At\", \"u\") VALUES (now(), gen_random_uuid())",
            ),
            (
                "INSERT INTO t (a, u, \"At\") VALUES (1, 'u', DEFAULT)",
                "INSERT INTO t (a, u, \"At\") VALUES (1, 'u', (now()))",
            ),
            (
                "INSERT INTO t (a, u) SELECT (SELECT 1 FROM b), 'u' FROM c WHERE d",
                "INSERT INTO t (a, u, \"At\") SELECT (SELECT 1 FROM b), 'u' , now() FROM c WHERE d",
            ),
            (
                "INSERT INTO t SELECT 1, a FROM c",
                "INSERT INTO t (\"n\", \"a\", \"At\", \"u\") SELECT 1, a , now(), gen_random_uuid() FROM c",
            ),
            (
                "INSERT INTO t SELECT *, 1 FROM c",
                "INSERT INTO t (\"n\", \"a\", \"At\", \"u\") SELECT *, 1 , now(), gen_random_uuid() FROM c",
            ),
            (
                "INSERT INTO t (u) SELECT a FROM c UNION SELECT b FROM d ON CONFLICT DO NOTHING",
                "INSERT INTO t (u, \"At\") SELECT pgbalancer.*, now() FROM ( SELECT a FROM c UNION SELECT b FROM d ) AS pgbalancer ON CONFLICT DO NOTHING",
            ),
            (
                "INSERT INTO t (u) WITH w AS (SELECT 1) SELECT a FROM w",
                "INSERT INTO t (u, \"At\") WITH w AS (SELECT 1) SELECT a , now() FROM w",
            ),
            ("INSERT INTO t (a, u) SELECT 1, 'u'", "INSERT INTO t (a, u, \"At\") SELECT 1, 'u', now() "),
        ] {
            assert_eq!(columns.expand_defaults(text, Some(1)).unwrap().as_deref(), Some(expected), "{text}");
        }
        assert_eq!(columns.expand_defaults("INSERT INTO t VALUES (1, 2, 'a', 'u')", None), Ok(None));
        assert_eq!(Columns::parse("a\u{2}1").expand_defaults("INSERT INTO t DEFAULT VALUES", None), Ok(None));
        for (refused, why) in [
            ("INSERT INTO t SELECT * FROM s", "SELECT * without column names"),
            ("INSERT INTO t (SELECT 1) UNION SELECT 2", "an INSERT of this form"),
            ("SELECT 1; INSERT INTO t VALUES (1)", "several statements"),
        ] {
            let error = columns.expand_defaults(refused, None).unwrap_err().0;
            assert!(error.contains(why), "{refused:?}: {error}");
        }
    }
}
