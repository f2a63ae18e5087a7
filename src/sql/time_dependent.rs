//! Detects results that change without a write: they depend on time, random values or the current user.
//!
//! Functions are not checked here, since the catalog has their volatility.

use super::tokens::{any_of, first_byte};
use crate::pg_parse::{ConstValue, Node, kinds, nodes};

/// Words that PostgreSQL reads relative to the current date or time, in any input of these types.
const TIME_KEYWORDS: [&[u8]; 4] = [b"now", b"today", b"tomorrow", b"yesterday"];

/// Types with an input function that accepts [`TIME_KEYWORDS`].
const TIME_TYPES: [&str; 5] = ["date", "timestamp", "timestamptz", "time", "timetz"];

/// True if the value of a date or time in this text may change with time.
pub fn has_time_keyword(text: &[u8]) -> bool {
    // Each keyword ends with one of two rare letters.
    let last_letters = |block| any_of(block, b"wWyY");
    let ends_keyword = |at: usize| {
        let (before, behind) = text.split_at(at + 1);
        !behind.first().is_some_and(u8::is_ascii_alphabetic)
            && before
                .rsplit(|byte| !byte.is_ascii_alphabetic())
                .next()
                .is_some_and(|word| TIME_KEYWORDS.iter().any(|keyword| word.eq_ignore_ascii_case(keyword)))
    };
    let mut at = 0;
    while let Some(found) = first_byte(&text[at..], last_letters) {
        if ends_keyword(at + found) {
            return true;
        }
        at += found + 1;
    }
    false
}

/// True if this node, without its children, makes the result time-dependent.
pub(super) fn is_time_dependent(node: Node<'_>) -> bool {
    match node {
        // CURRENT_DATE, CURRENT_USER etc.; TABLESAMPLE.
        Node::SQLValueFunction(_) | Node::RangeTableSample(_) => true,
        Node::A_Const(value) => {
            matches!(value.val(), Some(ConstValue::String(text)) if has_time_keyword(text.as_bytes()))
        }
        // The value of a column may be such a word.
        Node::TypeCast(cast) => !matches!(cast.arg(), Node::A_Const(_)) && is_time(cast.type_name()),
        _ => false,
    }
}

/// True if this node returns the start time of the transaction: CURRENT_TIMESTAMP etc., or the text 'now',
/// which may be the input of a time type.
pub(super) fn is_transaction_time(node: Node<'_>) -> bool {
    match node {
        Node::SQLValueFunction(value) => kinds::moment(value.op).is_some(),
        Node::A_Const(value) => {
            matches!(value.val(), Some(ConstValue::String(text)) if text.trim().eq_ignore_ascii_case("now"))
        }
        _ => false,
    }
}

/// True if a function of PostgreSQL returns the start time of the transaction, or compares with it.
pub fn is_transaction_time_function(name: &str) -> bool {
    matches!(name, "now" | "transaction_timestamp" | "age")
}

fn is_time(name: Option<&nodes::TypeName>) -> bool {
    let last = name.and_then(|name| name.names().iter().next_back()?.sval());
    last.is_some_and(|name| TIME_TYPES.contains(&name))
}

#[cfg(test)]
mod tests {
    use crate::parse_query;

    #[test]
    fn start_time_of_the_transaction_is_recognized() {
        let cases = [
            ("SELECT now()", true),
            ("SELECT a FROM t WHERE at < pg_catalog.now()", true),
            ("SELECT a FROM t WHERE at < CURRENT_DATE", true),
            ("SELECT 'now'::timestamptz", true),
            ("INSERT INTO t VALUES (LOCALTIMESTAMP)", true),
            ("SELECT CURRENT_USER", false),
            ("SELECT clock_timestamp()", false),
            ("SELECT app.now()", false),
            ("SELECT a FROM t WHERE b = 'now or never'", false),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_query(text).reads_transaction_time, expected, "{text}");
        }
    }

    #[test]
    fn time_random_and_user_make_results_unsteady() {
        let cases = [
            ("SELECT CURRENT_DATE", true),
            ("SELECT a FROM t WHERE b = CURRENT_USER", true),
            ("SELECT a FROM t WHERE at > 'yesterday'", true),
            ("SELECT a FROM t WHERE at > timestamp 'Today 12:00'", true),
            ("SELECT a FROM t WHERE b = 'I know nothing'", false),
            ("SELECT a FROM t WHERE at > timestamp '2020-01-01'", false),
            ("SELECT b::timestamptz FROM t", true),
            ("SELECT CAST(b AS date) FROM t", true),
            ("SELECT b::int FROM t", false),
            ("SELECT a FROM t TABLESAMPLE system (10)", true),
            ("SELECT (SELECT max(a) FROM u WHERE at = LOCALTIMESTAMP) FROM t", true),
            ("WITH x AS (SELECT 'now'::timestamp) SELECT * FROM x", true),
            ("SELECT a FROM t ORDER BY b LIMIT 1", false),
        ];
        for (text, unsteady) in cases {
            assert_eq!(parse_query(text).single().unwrap().time_dependent, unsteady, "{text}");
        }
    }
}
