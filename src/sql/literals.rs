//! Finds the literals of a read that can become parameters without changing its meaning. Pure.
//!
//! Most literals cannot: `ORDER BY 1` names a column, `LIMIT 10` decides the plan, and `100 / 0` fails before any row is read.
//! So only a whole operand on the right of a comparison counts, in these forms:
//!
//! ```text
//! id = 7      name LIKE 'a%'      at >= '2026-01-01'::date      n BETWEEN 1 AND 9
//! id IN (1, 2)      id = ANY('{1,2}')      id = ANY(ARRAY[1, 2])      upper(name) = upper('a')
//! ```
//!
//! Integers count in these places, too, but only in WHERE and ON, which GROUP BY, DISTINCT and ORDER BY need not match:
//!
//! ```text
//! 7 < id      (7, 1) < (day, id)      (day, id) > (7, 1)      id > COALESCE(last_id, 7)
//! ```
//!
//! A number gets the type of "Numeric Constants" in PostgreSQL's manual. A string gets none: the server resolves such a parameter
//! by the rules for a string, and calls the same input function. It reads the left operand of IN and BETWEEN once for each
//! comparison, perhaps with several types, so that one stays in the text.

use std::borrow::Cow;
use std::ops::Range;

use super::has_time_keyword;
use super::tokens::token_end;

/// OIDs of the types of parameters.
const UNSPECIFIED: u32 = 0;
const INT8: u32 = 20;
const INT2: u32 = 21;
const INT4: u32 = 23;
const NUMERIC: u32 = 1700;

/// Length up to which a number fits into a `real`, so that no implicit cast fails during planning.
const MAX_DIGITS: usize = 30;

const COMPARISONS: [&str; 13] =
    ["=", "<", ">", "<=", ">=", "<>", "!=", "@>", "<@", "&&", "like", "ilike", "between"];

/// Tokens that end an operand. The empty one stands for the end of the text.
const ENDS: [&str; 26] = [
    "",
    ")",
    ";",
    ",",
    "and",
    "or",
    "limit",
    "order",
    "group",
    "having",
    "offset",
    "fetch",
    "window",
    "union",
    "intersect",
    "except",
    "where",
    "join",
    "inner",
    "left",
    "right",
    "full",
    "cross",
    "then",
    "from",
    "as",
];

/// A literal that can become a parameter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Literal {
    /// Its bytes in the text, with quotes or sign.
    pub place: Range<usize>,
    /// Type for the Parse message; 0 leaves it to the server.
    pub type_oid: u32,
}

impl Literal {
    /// Returns the literal that a plain value is as a whole; `None` if it cannot become a parameter.
    pub fn of_value(value: &str) -> Option<Literal> {
        let type_oid = if value.starts_with('\'') { UNSPECIFIED } else { number_type(value)? };
        Some(Literal { place: 0..value.len(), type_oid })
    }

    /// True for a `bigint` whose implicit cast to `oid` would fail. No other implicit cast of these numbers can.
    pub fn exceeds_oid(&self, text: &str) -> bool {
        self.type_oid == INT8 && self.value(text).parse::<u32>().is_err()
    }

    /// Returns its value in text format.
    pub fn value<'a>(&self, text: &'a str) -> Cow<'a, str> {
        let literal = text.get(self.place.clone()).unwrap_or_default();
        match literal.strip_prefix('\'').and_then(|it| it.strip_suffix('\'')) {
            Some(content) if content.contains('\'') => content.replace("''", "'").into(),
            content => content.unwrap_or(literal).into(),
        }
    }
}

/// Returns the literals of a SELECT that can become parameters, in the order of the text.
///
/// Returns `None` if the text must not be prepared at all, because it contains one of these:
///
/// * a literal such as `'now'`, which a prepared statement reads only once;
/// * an escape sequence, which could spell such a literal;
/// * a hint for pg_hint_plan;
/// * `regrole`, because a change of the role does not invalidate the plan.
///
/// A text with a backslash needs `standard_conforming_strings`.
pub fn replaceable_literals(text: &str) -> Option<Vec<Literal>> {
    let tokens = Tokens::of(text)?;
    let mut found = Vec::new();
    let mut in_between = false;
    let mut clauses = Clauses::default();
    for at in 0..tokens.places.len() {
        clauses.advance(&tokens, at);
        // Grouping sets tell equal expressions by their literals. `INTERVAL HOUR` changes how a string is read.
        let has_fields = || tokens.is_any(at + 1, &["year", "month", "day", "hour", "minute", "second"]);
        if tokens.is_any(at, &["$", "rollup", "cube", "grouping"])
            || (tokens.is(at, "interval") && has_fields())
        {
            return Some(Vec::new());
        }
        let is_upper_bound = tokens.is(at, "and") && std::mem::take(&mut in_between);
        if clauses.is_condition && !is_upper_bound {
            found.extend(tokens.compared_integers(at).unwrap_or_default());
        }

        let is_list = tokens.is(at, "in");
        if !(is_upper_bound || ((is_list || tokens.is_any(at, &COMPARISONS)) && tokens.follows_name(at))) {
            continue;
        }
        let count = found.len();
        let end = if is_list {
            tokens.list(at + 1, ["(", ")"], &mut found)
        } else {
            tokens.operand(at + 1, &mut found)
        };
        if !end.is_some_and(|end| tokens.is_any(end, &ENDS)) {
            found.truncate(count);
        }
        in_between = tokens.is(at, "between") && found.len() > count;
    }
    Some(found)
}

/// Follows the clauses of a text, token by token.
#[derive(Default)]
struct Clauses {
    /// The token belongs to WHERE or ON.
    is_condition: bool,
    /// The same for each open parenthesis.
    outer: Vec<bool>,
}

impl Clauses {
    fn advance(&mut self, tokens: &Tokens<'_>, at: usize) {
        if tokens.is(at, "(") {
            self.outer.push(self.is_condition);
        } else if tokens.is(at, ")") {
            self.is_condition = self.outer.pop().unwrap_or(false);
        } else if tokens.is_any(at, &["where", "on"]) {
            // FILTER (WHERE …) and DISTINCT ON belong to the result.
            self.is_condition = !tokens.is_any(at.wrapping_sub(1), &["(", "distinct"]);
        } else if tokens.is_any(
            at,
            &["select", "values", "join", "group", "having", "window", "order", "limit", "offset", "fetch"],
        ) {
            self.is_condition = false;
        }
    }
}

/// True if the text may name a type such as `regclass`, or a function such as `to_regtype`.
pub fn has_object_type(text: &str) -> bool {
    let mut words = text.as_bytes().split(|byte| !byte.is_ascii_alphabetic());
    words.any(|word| {
        word.len() > 3 && word[..3].eq_ignore_ascii_case(b"reg") && !word.eq_ignore_ascii_case(b"regexp")
    })
}

/// True if a parameter of the text is an argument of a function, or an operand of an operator or a cast that can fail. Also true if a
/// subquery returns it, since it may then become one, and for a text that [`replaceable_literals`] refuses.
///
/// The plan for its value evaluates `to_date($1, 'YYYY')` at once, and a kept plan only if a row gets there. So the plan would decide
/// about the error. `types`: the OIDs of the Parse message, behind their count. `is_function` gets a name without quotes.
pub fn computes_with_parameter(text: &str, types: &[u8], is_function: impl Fn(&str) -> bool) -> bool {
    // `~*` is read as two tokens.
    const OPERATORS: [&str; 9] = ["+", "-", "*", "/", "%", "^", "~", "!~", "::"];
    let Some(tokens) = Tokens::of(text) else { return true };
    // The tokens before the open parentheses, each with whether the values in them are those of a subquery.
    let mut heads: Vec<(usize, bool)> = Vec::new();
    (0..tokens.places.len()).any(|at| {
        let before = at.wrapping_sub(1);
        let is_output = heads.last().is_some_and(|(_, is_output)| *is_output);
        if let Some((head, is_output)) = heads.last_mut() {
            if tokens.is_any(at, &["select", "values"]) {
                *is_output = !tokens.is(*head, "exists");
            } else if tokens.is(at, "from") && !tokens.is(before, "distinct") {
                *is_output = false;
            }
        }
        match tokens.get(at) {
            "(" => heads.push((before, is_output)),
            ")" => _ = heads.pop(),
            "$" => {
                // Without a declared type, the first cast only tells the type of the parameter.
                let declared =
                    tokens.get(at + 1).parse::<u16>().ok().and_then(|number| {
                        types.get(2..)?.chunks(4).nth(usize::from(number).checked_sub(1)?)
                    });
                let has_type = declared.is_some_and(|oid| oid != [0; 4]);
                let is_safe_cast =
                    !has_type || declared.is_some_and(|oid| tokens.is_any(at + 3, safe_casts(oid)));
                let behind = if is_safe_cast && tokens.is(at + 2, "::") { at + 4 } else { at + 2 };
                let is_call = |(head, _): &(usize, bool)| match tokens.get(*head).trim_matches('"') {
                    _ if tokens.is_any(*head, &["lower", "upper"]) => false,
                    name => is_function(name) || (has_type && name.eq_ignore_ascii_case("cast")),
                };
                return is_output
                    || tokens.is_any(before, &OPERATORS)
                    || tokens.is_any(behind, &OPERATORS)
                    || (tokens.is_any(before, &["(", ",", "=>", "then", "else"])
                        && heads.iter().any(is_call));
            }
            _ => {}
        }
        false
    })
}

/// Returns the names of the integer types that hold each value of the type with this OID.
fn safe_casts(oid: &[u8]) -> &'static [&'static str] {
    match <[u8; 4]>::try_from(oid).map(u32::from_be_bytes) {
        Ok(INT2) => &["smallint", "int2", "integer", "int", "int4", "bigint", "int8"],
        Ok(INT4) => &["integer", "int", "int4", "bigint", "int8"],
        Ok(INT8) => &["bigint", "int8"],
        _ => &[],
    }
}

/// True if the text has a parameter, and calls one of these functions with any argument.
///
/// The parameter may reach the argument through a subquery, for example. That is not followed.
pub fn may_pass_parameter(text: &str, is_function: impl Fn(&str) -> bool) -> bool {
    let Some(tokens) = Tokens::of(text) else { return true };
    let mut all = 0..tokens.places.len();
    all.clone().any(|at| tokens.is(at, "$"))
        && all.any(|at| {
            tokens.is(at + 1, "(") && !tokens.is(at + 2, ")") && is_function(tokens.get(at).trim_matches('"'))
        })
}

/// The number of rows in the LIMIT or FETCH FIRST at the end of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinalLimit {
    Rows(u64),
    /// The number of the parameter that has it, from 1.
    Parameter(u16),
}

/// Returns the limit of the outermost SELECT, if that is a plain number or a parameter, and no offset skips rows.
pub fn final_limit(text: &str) -> Option<FinalLimit> {
    let mut tokens = Tokens::of(text)?;
    tokens.remove_zero_offset()?;
    let start = (0..tokens.places.len()).rfind(|at| tokens.is_any(*at, &["limit", "fetch"]))?;
    let at = start + if tokens.is(start, "fetch") { 2 } else { 1 };
    let (limit, end) = match tokens.expect(at, "$") {
        Some(number) => (FinalLimit::Parameter(tokens.get(number).parse().ok()?), number + 1),
        None if tokens.is_any(at, &["row", "rows"]) => (FinalLimit::Rows(1), at),
        None => (FinalLimit::Rows(tokens.get(at).parse().ok()?), at + 1),
    };
    // Anything else continues an expression, or ends a subquery.
    let endings = [";", "row", "rows", "only", "with", "ties", "::", "integer", "int", "bigint"];
    (end..tokens.places.len()).all(|at| tokens.is_any(at, &endings)).then_some(limit)
}

/// The tokens of a text, without comments. Methods that read some return the position behind them.
struct Tokens<'a> {
    text: &'a str,
    places: Vec<Range<usize>>,
}

impl<'a> Tokens<'a> {
    fn of(text: &'a str) -> Option<Tokens<'a>> {
        let mut at = 0;
        let mut depth = 0;
        let mut marks = Vec::new();
        let mut places = Vec::with_capacity(text.len() / 3);
        while let Some(rest @ [first, ..]) = text.as_bytes().get(at..) {
            let run = |is_part: fn(&u8) -> bool| at + rest.iter().take_while(|byte| is_part(byte)).count();
            let is_operator = |byte: &u8| b"<>=!@&~#%^|`?".contains(byte);
            let end = match first {
                b'0'..=b'9' => run(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_')),
                b':' => run(|byte| *byte == b':'),
                b' ' | b',' | b'.' => at + 1,
                _ if !first.is_ascii_alphabetic() && is_operator(first) => run(is_operator),
                _ => token_end(text, at, &mut depth, &mut marks)?,
            };
            marks.clear();
            match rest.get(..end - at)? {
                [b'/', b'*', b'+', ..] => return None,
                [b'/', b'*', ..] | [b'-', b'-', ..] | [..=b' '] => {}
                word if word.eq_ignore_ascii_case(b"regrole") => return None,
                string @ [.., b'\'' | b'$'] if has_time_keyword(string) => return None,
                _ => places.push(at..end),
            }
            at = end;
        }
        let tokens = Tokens { text, places };
        (!(text.contains('\\') && tokens.may_have_escapes())).then_some(tokens)
    }

    /// True if there is a string such as `E'a'` or `U&'a'`, and a backslash outside of comments. Later strings may continue that one.
    fn may_have_escapes(&self) -> bool {
        let mut all = 0..self.places.len();
        let has_escapes = |at| {
            matches!(self.get(at).as_bytes(), [b'e' | b'E', b'\'', ..])
                || (self.is(at, "u") && self.is(at + 1, "&"))
        };
        all.clone().any(has_escapes) && all.any(|at| self.get(at).contains('\\'))
    }

    fn get(&self, at: usize) -> &'a str {
        self.places.get(at).and_then(|place| self.text.get(place.clone())).unwrap_or_default()
    }

    #[inline(always)]
    fn is(&self, at: usize, token: &str) -> bool {
        self.is_any(at, &[token])
    }

    #[inline(always)]
    fn is_any(&self, at: usize, tokens: &[&str]) -> bool {
        let Some(place) = self.places.get(at) else { return tokens.contains(&"") };
        // The lengths of the constants are known here, and rule out nearly all of them.
        tokens.iter().any(|token| token.len() == place.len() && self.get(at).eq_ignore_ascii_case(token))
    }

    fn expect(&self, at: usize, token: &str) -> Option<usize> {
        self.is(at, token).then_some(at + 1)
    }

    fn name(&self, at: usize) -> Option<usize> {
        self.get(at).starts_with(|it: char| it.is_alphabetic() || matches!(it, '_' | '"')).then(|| at + 1)
    }

    /// True if the left operand of this operator is no constant: the planner evaluates `1 = 0`, and drops what depends on it.
    fn follows_name(&self, at: usize) -> bool {
        let before = |count: usize| at.wrapping_sub(count);
        self.name(before(1)).is_some()
            || self.is_any(before(1), &[")", "]"])
            || self.is_any(before(2), &[">>", "#>>"])
    }

    fn operand(&self, at: usize, found: &mut Vec<Literal>) -> Option<usize> {
        if !self.is_any(at, &["any", "all", "upper", "lower"]) {
            return self.literal(at, found);
        }
        let inner = self.expect(at + 1, "(")?;
        let end = match self.expect(inner, "array") {
            Some(list) => self.list(list, ["[", "]"], found),
            None => self.literal(inner, found),
        };
        self.expect(end?, ")")
    }

    /// Returns the integers behind the token at `at` that are compared with columns in the further places of the module's page.
    fn compared_integers(&self, at: usize) -> Option<Vec<Literal>> {
        const ORDERINGS: [&str; 7] = ["=", "<", ">", "<=", ">=", "<>", "!="];
        let mut found = Vec::new();
        let is_compared = if self.is_any(at, &["where", "on", "and", "or", "not", "("]) {
            let is_row = self.is(at + 1, "(");
            let end = if is_row {
                self.list(at + 1, ["(", ")"], &mut found)?
            } else {
                self.bare_literal(at + 1, &mut found)?
            };
            self.is_any(end, &ORDERINGS) && self.column(end + 1 + usize::from(is_row)).is_some()
        } else if !(self.is_any(at, &ORDERINGS) && self.follows_name(at)) {
            false
        } else if let Some(call) = self.expect(at + 1, "coalesce") {
            let default = self.expect(self.column(self.expect(call, "(")?)?, ",")?;
            self.is_any(self.expect(self.bare_literal(default, &mut found)?, ")")?, &ENDS)
        } else {
            // `operand` finds a single literal in parentheses.
            self.is_any(self.list(at + 1, ["(", ")"], &mut found)?, &ENDS) && found.len() > 1
        };
        (is_compared && found.iter().all(|it| matches!(it.type_oid, INT4 | INT8))).then_some(found)
    }

    /// Reads a name with optional qualifiers that is no call.
    fn column(&self, at: usize) -> Option<usize> {
        let mut end = self.name(at)?;
        while let Some(next) = self.expect(end, ".") {
            end = self.name(next)?;
        }
        (!self.is(end, "(")).then_some(end)
    }

    /// Removes the OFFSET of the outermost SELECT; `None` unless it is missing or a plain 0.
    fn remove_zero_offset(&mut self) -> Option<()> {
        let mut depth = 0;
        for at in 0..self.places.len() {
            depth += i32::from(self.is(at, "(")) - i32::from(self.is(at, ")"));
            // In `(SELECT … OFFSET 5) LIMIT 9`, both belong to the same SELECT.
            if self.is(at, "offset") && (depth == 0 || self.is_any(0, &["(", "with", ";"])) {
                let end = self.expect(at + 1, "0")?;
                let end = end + usize::from(self.is_any(end, &["row", "rows"]));
                self.is_any(end, &["", ";", "limit", "fetch"]).then_some(())?;
                self.places.drain(at..end);
            }
        }
        Some(())
    }

    fn list(&self, at: usize, [open, close]: [&str; 2], found: &mut Vec<Literal>) -> Option<usize> {
        let mut end = self.literal(self.expect(at, open)?, found)?;
        while let Some(next) = self.expect(end, ",") {
            end = self.literal(next, found)?;
        }
        self.expect(end, close)
    }

    /// Reads a literal, which pgjdbc puts in parentheses.
    fn literal(&self, at: usize, found: &mut Vec<Literal>) -> Option<usize> {
        match self.expect(at, "(") {
            Some(inner) => self.expect(self.bare_literal(inner, found)?, ")"),
            None => self.bare_literal(at, found),
        }
    }

    /// Reads a number, or a string with an optional cast to a type without a modifier.
    fn bare_literal(&self, at: usize, found: &mut Vec<Literal>) -> Option<usize> {
        let start = self.places.get(at)?.start;
        let last = self.expect(at, "-").unwrap_or(at);
        let place = start..self.places.get(last)?.end;
        // In `LIKE'a'OR`, a parameter would join its neighbours. `!=-` is one operator.
        let before = self.text.get(..start)?;
        let behind = self.text.get(place.end..)?;
        if before.ends_with(|it: char| it.is_alphabetic() || (last > at && !" (,[".contains(it)))
            || behind.starts_with(char::is_alphabetic)
        {
            return None;
        }
        let type_oid = Literal::of_value(self.text.get(place.clone())?)?.type_oid;
        found.push(Literal { place, type_oid });
        let Some(cast) = self.expect(last + 1, "::") else { return Some(last + 1) };
        if type_oid != UNSPECIFIED {
            return Some(last + 1);
        }
        let end = self.name(cast)?;
        self.expect(end, "[").map_or(Some(end), |close| self.expect(close, "]"))
    }
}

/// Returns the type of a decimal number without an exponent.
fn number_type(number: &str) -> Option<u32> {
    if (1..=9).contains(&number.len()) && number.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(INT4);
    }
    let digits = number.strip_prefix('-').unwrap_or(number);
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    (digits.len() <= MAX_DIGITS && digits.splitn(2, '.').all(is_digits)).then(|| {
        match number.parse::<i64>() {
            Ok(value) if i32::try_from(value).is_ok() => INT4,
            Ok(_) => INT8,
            Err(_) => NUMERIC,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(text: &str) -> Option<String> {
        let describe = |it: Literal| format!("{}:{}", it.value(text), it.type_oid);
        Some(replaceable_literals(text)?.into_iter().map(describe).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn whole_operands_get_the_types_of_the_server() {
        for (text, expected) in [
            (r"/* A\B */ a LIKE 'x\_' ESCAPE '\' AND b = 'y\'", r"y\:0"),
            (
                "WHERE 1 < t.a AND ((2,3) >= (a, b)) OR (a, b) > (4, 5) AND a = (6)",
                "1:23 2:23 3:23 4:23 5:23 6:23",
            ),
            ("JOIN u ON a > COALESCE(u.b, 2147483648) ORDER BY a > COALESCE(b, 1), (2 < a)", "2147483648:20"),
            ("t1.id=7 /* = 8 */ ORDER BY 1 LIMIT 21", "7:23"),
            (
                "a IN (2147483648, -2147483648, 9223372036854775808, 1.50)",
                "2147483648:20 -2147483648:23 9223372036854775808:1700 1.50:1700",
            ),
            ("\"a\" LIKE 'it''s' AND upper(b) = UPPER('') -- x\rOR c->>'k' = 'v';", "it's:0 :0 v:0"),
            (
                "a NOT BETWEEN 1 AND 2 AND 't' OR b = ANY('{3}'::int[]) OR c <> ALL(ARRAY[4, 5])",
                "1:23 2:23 {3}:0 4:23 5:23",
            ),
        ] {
            assert_eq!(values(text).unwrap(), expected);
        }
    }

    #[test]
    fn other_literals_stay() {
        for text in [
            "a = 100 / 0 OR a = 99999::int2 OR a = '1'::numeric(3) OR a = '1'::text::int OR 1 = 0",
            "a = 1e3 OR a = 0x10 OR a = 1_0 OR a = - 1 OR a !=-1 OR a <-> 1 OR a = .5",
            "a = date '2000-01-01' OR a = B'1' OR a = E'x' OR a = $$x$$ OR a = 'x'\n'y' OR a LIKE'x' OR a = 'x'OR b",
            "a = '1' IN (b, c) OR a = 'x' COLLATE \"C\" OR a IN (1, b) OR (a, b) IN ((1, 2))",
            "a > 5 FROM t GROUP BY ROLLUP (a, a > 5)",
            "CAST(a = '1' AS interval hour)",
            "WHERE 1 = 0 OR 1.5 < a OR '1' < a OR 1 + 2 < a OR 1 < f() OR COALESCE(a, 1) = b OR a = COALESCE(b, 1) / 2",
            "SELECT DISTINCT ON (1 < a) count(*) FILTER (WHERE 1 < a) FROM t WHERE b GROUP BY (1 < a)",
            "a = 1 AND b = $1",
        ] {
            assert_eq!(values(text).unwrap(), "", "{text}");
        }
        for text in [
            "a < 'Today 10:00'",
            "a < $$now$$",
            r"a < E'n\157w'",
            r"a < U&'n\006fw'",
            "/*+ SeqScan(t) */ a",
            "a = 'x",
        ] {
            assert_eq!(values(text), None, "{text}");
        }
    }

    #[test]
    fn parameters_in_expressions_that_can_fail_are_found() {
        let computes = |text, types: &[u8]| computes_with_parameter(text, types, |name| name != "IN");
        for text in
            ["a = to_date('1', $1)", "a = f(lower($1))", "a = 1 / $1", "a = $1::int + 1", "a = $1::text::int"]
        {
            assert!(computes(text, &[]), "{text}");
        }
        for text in ["a = $1::uuid", "a IN ($1, $2) LIMIT $3", "a = lower($1)", "sum(a = $1)"] {
            assert!(!computes(text, &[]), "{text}");
        }
        assert!(computes("a = $1::uuid", &[0, 1, 0, 0, 0, 25]));
        for (oid, can_fail) in [(21, false), (23, false), (20, true), (25, true)] {
            assert_eq!(computes("a = $1::INTEGER", &[0, 1, 0, 0, 0, oid]), can_fail, "{oid}");
            assert!(computes("a = $1::INTEGER + 1", &[0, 1, 0, 0, 0, oid]), "{oid}");
        }
    }

    #[test]
    fn only_a_plain_limit_at_the_end_is_read() {
        for (text, expected) in [
            ("(TABLE t LIMIT 9) UNION TABLE u LIMIT 21; -- LIMIT 5", Some(FinalLimit::Rows(21))),
            ("TABLE t FETCH FIRST ROW ONLY", Some(FinalLimit::Rows(1))),
            ("TABLE t FETCH NEXT 3 ROWS WITH TIES", Some(FinalLimit::Rows(3))),
            ("TABLE t LIMIT $12::INTEGER", Some(FinalLimit::Parameter(12))),
            ("TABLE t LIMIT 9 OFFSET 0", Some(FinalLimit::Rows(9))),
            ("TABLE t OFFSET 0 ROWS FETCH NEXT 3 ROWS ONLY", Some(FinalLimit::Rows(3))),
            ("TABLE t OFFSET 5 LIMIT 9", None),
            ("TABLE t LIMIT 9 OFFSET 0.9", None),
            ("(TABLE t OFFSET 5) LIMIT 9", None),
            ("TABLE t LIMIT 9 - 8", None),
            ("(TABLE t LIMIT 1) ORDER BY (TABLE u LIMIT 9)", None),
        ] {
            assert_eq!(final_limit(text), expected, "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn literals_are_in_order_and_apart(text in "( a| =| where| coalesce| in| between| and| any|[-()',;:$é. ]|1| 'x'|/\\*|\\*/){0,30}") {
            let found = replaceable_literals(&text).unwrap_or_default();
            assert!(found.iter().flat_map(|it| [it.place.start, it.place.end]).is_sorted());
        }
    }
}
