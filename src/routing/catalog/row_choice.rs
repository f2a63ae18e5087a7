//! Decides whether the rows that a read returns can depend on the plan that PostgreSQL chooses for it. Pure.
//!
//! `ORDER BY day LIMIT 20` may return any of the rows with equal days, and two plans choose different ones. If the first page
//! of a list ran with the generic plan of a statement that pgbalancer has prepared automatically, and the second page with a
//! custom plan, the client could miss rows (see "LIMIT and OFFSET" in the PostgreSQL manual). So such a read is planned for
//! its own values each time, as on a direct connection, unless we can prove that no two rows tie.
//!
//! # The proof that no two rows tie
//!
//! Take two rows of a join that are equal in all sort keys. A column is *fixed* if it has the same value in both, provided that
//! an outer join has replaced its table by nulls in neither.
//!
//! 1. The sort keys are fixed.
//! 2. A condition fixes a column that it compares with a constant, or with a fixed column.
//! 3. A fixed key, unique and not null, fixes all columns of its table. A column that a condition compares with `=` is not null.
//!
//! If that fixes all tables, both rows are the same one: a left join adds nulls only to a row that has no other partner.
//! In `reviews r JOIN customers c ON c.id = r.customer_id ORDER BY r.id`, the steps are `r.id`, `r`, `c.id` and `c`.
//!
//! Views, subqueries in FROM, full joins and functions that return sets have no proof.
//!
//! # What the proofs assume
//!
//! Extensions can break each assumption. What the catalog does not show to be safe counts as unsafe.
//!
//! | Assumption | Counterexample | Consequence |
//! |---|---|---|
//! | Each scan finds all rows that meet its conditions. | An HNSW index of pgvector returns some near rows, which the other conditions then filter. | [`RowChoice::ByExtension`] if the statement has an operator of an index with an unknown access method. For any read if that index also has built-in operators, or if the access method of the table is unknown. |
//! | A function has its result from its arguments. | DocumentDB declares a function IMMUTABLE that depends on the time and on tables. | The same if a text or a view calls a function of an unknown library that is not volatile. |
//! | A unique index compares as ORDER BY does. | An index has its own operator class or collation. | Only default classes of btree are keys. Operator classes of extensions must keep the contract of their built-in access method. |
//! | At most one key equals a value. | `text_key = 5` with an operator that casts the text finds `'5'` and `'05'`. | Only integers, texts, `numeric` and `uuid` count, and less if the database adds to their [`Comparisons`]. |
//! | A table has the rows of its own storage. | A foreign table; the chunks of TimescaleDB. | Foreign tables and parents by inheritance have no keys. |
//!
//! The catalog does not show an extension that only replaces the planner by a hook. `bctl doctor` names unknown extensions.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::definition::Attribute;
use super::schema_cache::{FIRST_USER_OID, Oid};
use sql::{Column, OrderedJoin, has_distinct_positions};
use state::shm::stable_hash;

/// OIDs of `real`, `double precision` and `char(n)`. A comparison with such a value rounds the key or ignores its trailing
/// spaces, so several different keys can be equal to one value.
const INEXACT_TYPES: [Oid; 3] = [700, 701, 1042];

/// OIDs of the types with an [`Attribute::family`]. Columns of one family compare exactly with each other and with constants,
/// so only these types count in conditions.
const KEY_TYPES: [Oid; 7] = [20, 21, 23, 25, 1043, 1700, 2950];

/// Stands for all operators in `Relation::inexact_operators`. No operator has letters in its name.
pub(super) const ANY_OPERATOR: &str = "any";

/// How far users have extended the operator `=` for the types of keys in a database. The proof assumes that `key = value`
/// finds at most one row, and an operator or a cast of users can break that. The variants are ordered from safe to unsafe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Comparisons {
    /// Only what PostgreSQL defines.
    #[default]
    Builtin,
    /// A key can also be compared with a type of users, so a parameter of such a type may equal several keys.
    WithUserTypes,
    /// A key can be compared with built-in types in a new way, so no condition fixes a column.
    Redefined,
}

impl Comparisons {
    /// Classifies a user-defined operator `=` with these operand types.
    pub(super) fn with_operator(types: [Oid; 2]) -> Comparisons {
        if !types.iter().any(|oid| KEY_TYPES.contains(oid)) {
            Comparisons::Builtin
        } else if types.iter().any(|oid| *oid >= FIRST_USER_OID) {
            Comparisons::WithUserTypes
        } else {
            Comparisons::Redefined
        }
    }

    /// Classifies a user-defined implicit cast. It matters only if it converts the key, because two keys could then become
    /// equal.
    pub(super) fn with_cast([source, target]: [Oid; 2]) -> Comparisons {
        if KEY_TYPES.contains(&source) {
            Comparisons::with_operator([source, target])
        } else {
            Comparisons::Builtin
        }
    }
}

/// Whether the rows that a read returns can depend on its plan. The variants are ordered from safe to unsafe, and a
/// statement with several parts gets the highest one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowChoice {
    /// The read does not select rows by their position, as LIMIT does, or it selects only among identical rows.
    #[default]
    None,
    /// The read selects rows by position, but unique keys prove that no two rows tie.
    ByKey,
    /// DISTINCT excludes ties, unless the text repeats a position, as in `ORDER BY 1, 1`.
    ByPositions,
    /// Rows may tie, but the plan matters only if the result reaches the LIMIT at the end of the text. A shorter result has
    /// all rows.
    AtLimit,
    /// The set of rows may depend on the plan in any execution.
    ByPlan,
    /// Like `ByPlan`, but even without a limit, without parameters, and in a write: an extension takes part in the plan.
    ByExtension,
}

impl RowChoice {
    /// Refines the result for one particular text. All texts that differ only in their literals share one `RowChoice`, but a
    /// literal or a parameter type can defeat the proof. `types` has the parameter types in the format of a Parse message.
    /// The result is at least `ByPlan` if the proof no longer holds.
    pub(super) fn for_statement(self, text: &[u8], types: &[u8], comparisons: Comparisons) -> RowChoice {
        let (types, _) = types.get(2..).unwrap_or_default().as_chunks::<4>();
        let is_inexact = |oid: &[u8; 4]| {
            let oid = Oid::from_be_bytes(*oid);
            INEXACT_TYPES.contains(&oid) || (oid >= FIRST_USER_OID && comparisons != Comparisons::Builtin)
        };
        if (self != RowChoice::None && types.iter().any(is_inexact))
            || (matches!(self, RowChoice::ByKey | RowChoice::ByPositions) && may_equal_null(text))
            || (self == RowChoice::ByPositions && !has_distinct_positions(text))
        {
            self.max(RowChoice::ByPlan)
        } else {
            self
        }
    }

    /// True if two plans may return different rows.
    pub fn depends_on_plan(self) -> bool {
        self >= RowChoice::AtLimit
    }
}

/// True if NULL may be an operand of `=` in the text. With `transform_null_equals`, `key = NULL` means `key IS NULL`, which
/// can find many rows despite a unique index. The parse result cannot tell, since texts that differ in their literals share
/// it.
fn may_equal_null(text: &[u8]) -> bool {
    let is_filler = |byte: &&u8| byte.is_ascii_whitespace() || matches!(byte, b'(' | b')');
    memchr::memchr_iter(b'=', text).any(|at| {
        let before = text[..at].iter().rev();
        let behind = text[at + 1..].iter();
        let before = before.skip_while(is_filler).take(4).map(u8::to_ascii_lowercase);
        let behind = behind.skip_while(is_filler).take(4).map(u8::to_ascii_lowercase);
        // A comment may hide the operand.
        before.clone().eq(*b"llun")
            || behind.clone().eq(*b"null")
            || before.take(2).eq(*b"/*")
            || behind.clone().take(2).eq(*b"/*")
            || behind.take(2).eq(*b"--")
    })
}

/// The columns of a table and its keys, by the hashes of their names.
#[derive(Debug, Hash, Serialize, Deserialize)]
pub(super) struct TableKeys {
    /// Each column with its [`Attribute::family`], which is 0 if comparisons of its type prove nothing.
    columns: BTreeMap<u64, u8>,
    /// Each column of a key, and whether it is `NOT NULL`.
    keys: BTreeSet<Vec<(u64, bool)>>,
}

impl TableKeys {
    /// Builds the keys of a table from its columns and the column numbers of its unique indexes; `None` if it has no key.
    pub(super) fn new(attributes: &[Attribute], unique: &[Vec<Oid>]) -> Option<TableKeys> {
        let column = |number: &Oid| {
            attributes.iter().find(|it| it.number == *number).map(|it| (it.name, it.is_not_null))
        };
        let keys: BTreeSet<Vec<_>> =
            unique.iter().filter_map(|key| key.iter().map(column).collect()).collect();
        let columns = attributes.iter().map(|it| (it.name, it.family)).collect();
        (!keys.is_empty()).then_some(TableKeys { columns, keys })
    }
}

/// True if no two rows of a join can be equal in all sort keys. This is the proof from the top of this file. `tables` has
/// the keys of each table of the join.
pub(super) fn has_no_ties(join: &OrderedJoin, tables: &[TableKeys], comparisons: Comparisons) -> bool {
    // Resolves a column to the index of its table and the hash of its name, and also returns its type family. A name that
    // several tables have proves nothing.
    let find = |column: &Column| {
        let name = stable_hash(&&*column.name);
        let candidates = tables.iter().enumerate().filter(|(at, _)| column.table.is_none_or(|it| it == *at));
        let mut found = candidates.filter_map(|(at, table)| Some(((at, name), *table.columns.get(&name)?)));
        let first = found.next()?;
        let is_ambiguous = found.next().is_some();
        if is_ambiguous { None } else { Some(first) }
    };

    // Collect the conditions that can fix a column: it is compared with a constant (`None`), or with a column of the same
    // type family. If users have redefined `=`, no condition can be trusted.
    let conditions = if comparisons == Comparisons::Redefined { &[] } else { join.equalities.as_slice() };
    let equalities = conditions.iter().filter_map(|it| {
        let (column, family) =
            find(&it.column).filter(|((at, _), family)| it.tables.contains(at) && *family != 0)?;
        match &it.other {
            Some(other) => find(other).filter(|other| other.1 == family).map(|other| (column, Some(other.0))),
            None => Some((column, None)),
        }
    });
    let mut equalities: Vec<_> = equalities.collect();
    let compared: BTreeSet<(usize, u64)> = equalities.iter().map(|(column, _)| *column).collect();

    // Start with the sort keys. Each round applies one condition whose other side is fixed. When none is left, the proof has
    // succeeded if every table has a fixed key.
    let mut fixed: BTreeSet<(usize, u64)> =
        join.order.iter().filter_map(find).map(|(column, _)| column).collect();
    loop {
        let is_fixed_table = |at: usize| {
            let is_fixed = |key: &Vec<(u64, bool)>| {
                key.iter().all(|&(name, is_not_null)| {
                    fixed.contains(&(at, name)) && (is_not_null || compared.contains(&(at, name)))
                })
            };
            tables.get(at).is_some_and(|table| table.keys.iter().any(is_fixed))
        };
        let is_known = |other: (usize, u64)| fixed.contains(&other) || is_fixed_table(other.0);
        let Some(next) = equalities.iter().position(|(_, other)| other.is_none_or(is_known)) else {
            return (0..tables.len()).all(is_fixed_table);
        };
        fixed.insert(equalities.swap_remove(next).0);
    }
}
