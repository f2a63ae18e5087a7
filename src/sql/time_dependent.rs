//! Detects results that change without a write: they depend on time, random values or the current user.
//!
//! Functions are not checked here, since the catalog has their volatility.

use std::sync::LazyLock;

use super::tokens::token_end;
use crate::ffi::pg_parse::{ConstValue, Node, kinds, nodes};
use regex::Regex;

/// Words that PostgreSQL reads relative to the current date or time, in any input of these types.
const TIME_KEYWORDS: [&[u8]; 4] = [b"now", b"today", b"tomorrow", b"yesterday"];

/// Types with an input function that accepts [`TIME_KEYWORDS`].
const TIME_TYPES: [&str; 5] = ["date", "timestamp", "timestamptz", "time", "timetz"];

/// True if the value of a date or time in this text may change with time.
pub fn has_time_keyword(text: &[u8]) -> bool {
    let mut words = text.split(|byte| !byte.is_ascii_alphabetic());
    words.any(|word| TIME_KEYWORDS.iter().any(|moment| word.eq_ignore_ascii_case(moment)))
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

/// Returns DML with a constant in the place of `now()`, CURRENT_TIMESTAMP and their relatives. Columns keep their names
/// and types. `micros`: the time since 1970. `None`: the text also uses the time in another way.
pub fn with_transaction_time(text: &str, micros: u64) -> Option<String> {
    static USE: LazyLock<Regex> = LazyLock::new(|| {
        let calls = r#"(?:pg_catalog\s*\.\s*)?"?(now|transaction_timestamp)"?\s*\(\s*\)"#;
        let words =
            r"(current_date|current_timestamp|current_time|localtimestamp|localtime)\b(\s*\(\s*\d\s*\))?";
        let others = r#"(?:e?'|\$\w*\$)\s*now\s*['$]|"?(?:age|now|transaction_timestamp)"?\s*[(/]"#;
        Regex::new(&format!("(?i-u)^(?:{calls}|{words}|{others})")).expect("the pattern is valid")
    });
    let (mut result, mut at, mut before) = (String::new(), 0, [""; 4]);
    while at < text.len() {
        let Some(found) = USE.captures(&text[at..]).filter(|it| {
            before[3] != "." && !before[3].eq_ignore_ascii_case("as") || it.get(1).or(it.get(2)).is_none()
        }) else {
            let token = text.get(at..token_end(text, at, &mut 1, &mut Vec::new())?)?;
            if !token.trim().is_empty() {
                before = [before[1], before[2], before[3], token];
            }
            result.push_str(token);
            at += token.len();
            continue;
        };
        let name = found.get(1).or(found.get(2))?.as_str().to_ascii_lowercase();
        // A function in FROM has other names than a subquery.
        if ["from", "join"].iter().any(|it| before[3].eq_ignore_ascii_case(it))
            && !before[0].eq_ignore_ascii_case("extract")
        {
            return None;
        }
        let kind = match &*name {
            "current_date" => "date",
            "current_time" => "timetz",
            "localtime" => "time",
            "localtimestamp" => "timestamp",
            _ => "timestamptz",
        };
        let precision = found.get(3).map_or("", |it| it.as_str());
        result += &format!(
            "(SELECT pg_catalog.to_timestamp({micros}e-6)::pg_catalog.{kind}{precision} AS \"{name}\")"
        );
        at += found[0].len();
    }
    Some(result)
}

#[cfg(test)]
mod tests {
    use crate::sql::parse_query;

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
