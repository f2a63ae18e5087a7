//! Wrapper for `pg_raw_parse` (PostgreSQL's own grammar, libpg_query). No other file uses that crate.
//!
//! It hides three dangers. The library limits neither its time nor its stack, so only parser processes may give it long
//! texts. Its tree walker recurses without a limit, so only one level at a time is visited. And a panic in an accessor or
//! in the walker becomes an error instead of ending the session. Called by `sql` only.

use std::cell::Cell;

pub(crate) use pg_raw_parse::list::NodeList;
use pg_raw_parse::walk::{Recurse, walk_manual};
pub(crate) use pg_raw_parse::{ConstValue, Node, nodes};

/// Constants of PostgreSQL's headers for kinds of statements.
pub(crate) mod kinds {
    use pg_raw_parse::raw::SQLValueFunctionOp;
    pub(crate) use pg_raw_parse::raw::{A_Expr_Kind, BoolExprType, JoinType};
    pub(crate) use pg_raw_parse::raw::{AlterTableType, DiscardMode, TransactionStmtKind, VariableSetKind};
    use pg_raw_parse::raw::{ConstrType, DropBehavior, ObjectType, OnCommitAction};

    /// True if a DROP with this object type drops relations.
    pub(crate) fn is_relation(kind: ObjectType::Type) -> bool {
        matches!(
            kind,
            ObjectType::OBJECT_TABLE
                | ObjectType::OBJECT_VIEW
                | ObjectType::OBJECT_MATVIEW
                | ObjectType::OBJECT_SEQUENCE
                | ObjectType::OBJECT_FOREIGN_TABLE
        )
    }

    /// True for `GENERATED … AS IDENTITY`.
    pub(crate) fn is_identity(kind: ConstrType::Type) -> bool {
        kind == ConstrType::CONSTR_IDENTITY
    }

    /// True for functions and procedures.
    pub(crate) fn is_routine(kind: ObjectType::Type) -> bool {
        [ObjectType::OBJECT_FUNCTION, ObjectType::OBJECT_PROCEDURE, ObjectType::OBJECT_ROUTINE]
            .contains(&kind)
    }

    /// True if a DROP with this object type drops indexes.
    pub(crate) fn is_index(kind: ObjectType::Type) -> bool {
        kind == ObjectType::OBJECT_INDEX
    }

    /// True if a DROP or TRUNCATE with this behavior affects objects that it does not name.
    pub(crate) fn is_cascade(behavior: DropBehavior::Type) -> bool {
        behavior == DropBehavior::DROP_CASCADE
    }

    /// True if a RENAME with this object type renames a database.
    pub(crate) fn is_database(kind: ObjectType::Type) -> bool {
        kind == ObjectType::OBJECT_DATABASE
    }

    /// True if a RENAME with this object type renames a column.
    pub(crate) fn is_column(kind: ObjectType::Type) -> bool {
        kind == ObjectType::OBJECT_COLUMN
    }

    /// True for the type of event triggers.
    pub(crate) fn is_event_trigger(kind: ObjectType::Type) -> bool {
        kind == ObjectType::OBJECT_EVENT_TRIGGER
    }

    /// True if all databases share the objects of this type.
    pub(crate) fn is_shared(kind: ObjectType::Type) -> bool {
        matches!(
            kind,
            ObjectType::OBJECT_ROLE
                | ObjectType::OBJECT_DATABASE
                | ObjectType::OBJECT_TABLESPACE
                | ObjectType::OBJECT_PARAMETER_ACL
        )
    }

    /// True if a temporary relation is dropped at the end of the transaction that creates it.
    pub(crate) fn is_dropped_at_commit(action: OnCommitAction::Type) -> bool {
        action == OnCommitAction::ONCOMMIT_DROP
    }

    /// Returns the type of CURRENT_TIMESTAMP and similar functions; `None` if the function returns no time.
    pub(crate) fn moment(function: SQLValueFunctionOp::Type) -> Option<&'static str> {
        use SQLValueFunctionOp as Op;
        match function {
            Op::SVFOP_CURRENT_DATE => Some("date"),
            Op::SVFOP_CURRENT_TIME | Op::SVFOP_CURRENT_TIME_N => Some("timetz"),
            Op::SVFOP_CURRENT_TIMESTAMP | Op::SVFOP_CURRENT_TIMESTAMP_N => Some("timestamptz"),
            Op::SVFOP_LOCALTIME | Op::SVFOP_LOCALTIME_N => Some("time"),
            Op::SVFOP_LOCALTIMESTAMP | Op::SVFOP_LOCALTIMESTAMP_N => Some("timestamp"),
            _ => None,
        }
    }

    /// `DECLARE … WITH HOLD`.
    pub(crate) const CURSOR_OPT_HOLD: i32 = pg_raw_parse::raw::CURSOR_OPT_HOLD as i32;
    /// Weakest mode of `LOCK TABLE` that is not allowed on a standby.
    pub(crate) const ROW_EXCLUSIVE_LOCK: i32 = 3;
    /// `relpersistence` of a temporary relation.
    pub(crate) const PERSISTENCE_TEMP: u8 = b't';
}

/// Maximum length of a text outside of parser processes.
const MAX_SHORT_TEXT: usize = 4096;

thread_local! {
    static ALLOWS_LONG_TEXTS: Cell<bool> = const { Cell::new(false) };
}

/// Lets this thread parse texts of any length. Only for a process that may crash or hang without harm.
pub fn allow_long_texts() {
    ALLOWS_LONG_TEXTS.set(true);
}

/// True if the text is short enough to be parsed in this thread.
#[inline]
pub fn can_parse(text: &[u8]) -> bool {
    text.len() <= MAX_SHORT_TEXT || ALLOWS_LONG_TEXTS.get()
}

/// Why a text could not be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The grammar does not accept the text, or it contains a NUL.
    Syntax,
    /// The library failed on a text that the grammar accepted.
    Broken,
    /// The text needs a parser process.
    TooLong,
}

/// Parses `text` and passes the statements to `read`; the tree is freed afterwards.
///
/// # Errors
/// The text is too long or has a syntax error, or the parser or `read` panics.
pub(crate) fn with_statements<T>(text: &str, read: impl FnOnce(&[Node<'_>]) -> T) -> Result<T, Refusal> {
    if !can_parse(text.as_bytes()) {
        return Err(Refusal::TooLong);
    }
    // Unwind safety: everything that the closure touches is dropped when it panics, except the variables that
    // `read` borrows. Their only owner, the caller, discards them together with the result.
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let tree = pg_raw_parse::parse(text).map_err(|_| Refusal::Syntax)?;
        let statements: Vec<Node<'_>> = tree.stmts().collect();
        Ok(read(&statements))
    }))
    .unwrap_or(Err(Refusal::Broken))
}

/// Calls `each` for every direct child of `node` in the order of the text; lists are replaced by their
/// members.
///
/// `node` must be an expression, a list or one of SELECT, INSERT, UPDATE, DELETE, MERGE: the library's
/// walker supports no others.
pub(crate) fn children<'a>(node: Node<'a>, mut each: impl FnMut(Node<'a>)) {
    // About half of all nodes are such leaves, and each call of the walker sets up PostgreSQL's error handling.
    if matches!(node, Node::ColumnRef(_) | Node::A_Const(_) | Node::ParamRef(_)) {
        return;
    }
    let _: Option<()> = walk_manual(node, |child| match child {
        // Lists of lists (VALUES) are never deeper than the grammar builds them, so descending is safe.
        Node::NodeList(_) => Recurse::yes(),
        child => {
            each(child);
            Recurse::no()
        }
    });
}
