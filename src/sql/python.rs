//! Finds out whether a PL/Python function stores the data of its caller in `SD`.
//!
//! `SD` is a dictionary that lives as long as the server process, so the next session on that connection sees its content. Most
//! functions keep only plans and imported modules there, as the PostgreSQL manual recommends, and their callers must not be pinned.
//! So we follow the *data*, which are the arguments, the rows of a trigger and the results of queries, through the assignments:
//!
//! ```text
//! SD[table] = plpy.prepare("SELECT … FROM " + table)    a plan is no data, whatever its key and its text are
//! rows = plpy.execute(SD[table])                        `rows` has data
//! cache = SD.setdefault("rows", {})                     `cache` is a part of SD
//! cache["last"] = rows[0]                               data is stored in SD
//! ```
//!
//! Every branch counts, and a name means the same variable everywhere. Data is not followed into the parameters of inner functions.

use std::collections::BTreeSet;

use super::tokens::is_name_byte;

/// Number of passes over the code. Data needs another one only where it flows to an earlier line, as in a loop.
const PASSES: usize = 4;

/// Words that make the value of an expression a plan, a module or a function.
const CODE_WORDS: [&str; 4] = ["prepare", "__import__", "import_module", "lambda"];

/// Methods of `plpy` and of plans that run a query.
const QUERY_METHODS: [&str; 2] = ["execute", "cursor"];

/// Methods that put their arguments into a container.
const STORING_METHODS: [&str; 8] =
    ["add", "append", "appendleft", "extend", "insert", "setdefault", "update", "__setitem__"];

/// Keywords of the statements that end with a colon, after which the next one may follow in the same line.
const BLOCK_KEYWORDS: [&str; 11] =
    ["class", "def", "elif", "else", "except", "finally", "for", "if", "try", "while", "with"];

/// True if a function with this source and these names of arguments visibly stores data in `SD`.
pub fn stores_data_in_sd<'a>(source: &'a str, arguments: impl Iterator<Item = &'a str>) -> bool {
    if !source.contains("SD") {
        return false;
    }
    let statements = statements(&tokens(source));
    let mut flow = Flow { data: arguments.chain(["args"]).collect(), kept: ["SD"].into(), ..Flow::default() };
    for _ in 0..PASSES {
        statements.iter().for_each(|statement| flow.follow(statement));
    }
    !flow.filled.is_disjoint(&flow.kept)
}

/// What is known about the variables.
#[derive(Default)]
struct Flow<'a> {
    /// They have data.
    data: BTreeSet<&'a str>,
    /// They have a plan, a module or a function.
    code: BTreeSet<&'a str>,
    /// They are `SD`, or a part of it.
    kept: BTreeSet<&'a str>,
    /// They are containers, into which the code puts data.
    filled: BTreeSet<&'a str>,
}

impl<'a> Flow<'a> {
    fn follow(&mut self, statement: &[&'a str]) {
        let (targets, value) = match statement {
            ["for", rest @ ..] => split_last(rest, "in"),
            ["return", value @ ..] => (Vec::new(), value),
            _ => split_last(statement, "="),
        };
        let is_code = self.is_code(value);
        let has_data = !is_code && self.has_data(value);
        let (container, call) = split_container(value).unzip();
        let is_kept = container.is_some_and(|it| self.kept.contains(it))
            && matches!(call, Some([] | ["or", ..] | [".", "setdefault", ..]));
        // After `cache = SD["a"] = {}`, both targets are the same object.
        let is_kept =
            is_kept || targets.iter().any(|it| matches!(it, [name, "[", ..] if self.kept.contains(name)));

        // With another use of its result, `np.append(…)` is the function of a module.
        if let (Some(container), Some([".", method, ..])) = (container, call)
            && STORING_METHODS.contains(method)
            && (targets.is_empty() || *method == "setdefault")
            && has_data
        {
            self.fill(container);
        }
        for target in targets.into_iter().flat_map(|it| split(it, ",")) {
            match target {
                // The key may be the data, as in `SD[user] = True`.
                [container, "[" | ".", ..] => {
                    if has_data || (!is_code && self.has_data(&target[1..])) {
                        self.fill(container);
                    }
                }
                [name, ..] => {
                    self.data.extend(has_data.then_some(name));
                    self.code.extend(is_code.then_some(name));
                    self.kept.extend(is_kept.then_some(name));
                }
                [] => {}
            }
        }
    }

    fn fill(&mut self, container: &'a str) {
        self.filled.insert(container);
        self.data.insert(container);
    }

    fn is_code(&self, expression: &[&str]) -> bool {
        // The last name is the value of `SD.setdefault(table, plan)`, too.
        let is_variable = matches!(expression, [name] | [.., ",", name, ")"] if self.code.contains(name));
        (is_variable || expression.iter().any(|it| CODE_WORDS.contains(it))) && !runs_query(expression)
    }

    fn has_data(&self, expression: &[&str]) -> bool {
        let is_data = |at: usize| match expression.split_at(at) {
            // An attribute, or the name of a keyword argument.
            ([.., "."], _) | (_, [_, "=", ..]) => false,
            // The other items of a trigger's dictionary describe its table.
            (_, ["TD", "[", key, ..] | ["TD", ".", "get", "(", key, ..]) => {
                matches!(key.trim_matches(['"', '\'']), "new" | "old")
            }
            (_, [name, ..]) => self.data.contains(name),
            (_, []) => false,
        };
        runs_query(expression) || (0..expression.len()).any(is_data)
    }
}

fn runs_query(expression: &[&str]) -> bool {
    expression.windows(2).any(|it| matches!(it, [name, "("] if QUERY_METHODS.contains(name)))
}

/// Splits an expression such as `SD["a"].get("b").append(c)` into its variable, and what follows the selection of items.
fn split_container<'a, 't>(expression: &'t [&'a str]) -> Option<(&'a str, &'t [&'a str])> {
    let (name, mut rest) = expression.split_first()?;
    loop {
        let (selection, is_default) = match rest {
            ["[", ..] => (rest, false),
            [".", method @ ("get" | "setdefault"), call @ ..] => (call, *method == "setdefault"),
            _ => return Some((name, rest)),
        };
        let (end, _) = depths(selection).find(|(_, depth)| *depth == 0)?;
        let after = &selection[end + 1..];
        // The last `setdefault` is the call that stores.
        if is_default && after.is_empty() {
            return Some((name, rest));
        }
        rest = after;
    }
}

/// Returns the position of each token, and the number of brackets that are open after it.
fn depths(tokens: &[&str]) -> impl Iterator<Item = (usize, usize)> {
    tokens.iter().enumerate().scan(0_usize, |depth, (at, token)| {
        match *token {
            "(" | "[" | "{" => *depth += 1,
            ")" | "]" | "}" => *depth = depth.saturating_sub(1),
            _ => {}
        }
        Some((at, *depth))
    })
}

/// Splits at each separator outside of brackets.
fn split<'a, 't>(tokens: &'t [&'a str], separator: &str) -> Vec<&'t [&'a str]> {
    let mut parts = Vec::new();
    let mut from = 0;
    for (at, _) in depths(tokens).filter(|(at, depth)| *depth == 0 && tokens[*at] == separator) {
        parts.push(&tokens[from..at]);
        from = at + 1;
    }
    parts.push(&tokens[from..]);
    parts
}

/// Like [`split`], with the last part apart from the others.
fn split_last<'a, 't>(tokens: &'t [&'a str], separator: &str) -> (Vec<&'t [&'a str]>, &'t [&'a str]) {
    let mut parts = split(tokens, separator);
    let last = parts.pop().unwrap_or_default();
    (parts, last)
}

/// Returns the simple statements, and the headers of blocks.
fn statements<'a>(tokens: &[&'a str]) -> Vec<Vec<&'a str>> {
    let mut statements = Vec::new();
    for mut line in split(tokens, "\n").into_iter().flat_map(|line| split(line, ";")) {
        if line.first().is_some_and(|word| BLOCK_KEYWORDS.contains(word))
            && let [header, _, ..] = split(line, ":")[..]
        {
            statements.push(header.to_vec());
            line = &line[header.len() + 1..];
        }
        statements.push(line.iter().copied().filter(|token| *token != "\n").collect());
    }
    statements
}

/// Returns the tokens and the ends of lines, without comments. An f-string is followed by the names in its braces.
fn tokens(mut rest: &str) -> Vec<&str> {
    let is_in_name = |letter: char| u8::try_from(letter).ok().is_none_or(is_name_byte);
    let mut tokens: Vec<&str> = Vec::new();
    while let Some(first) = rest.chars().next() {
        let length = match first {
            '#' => rest.find('\n').unwrap_or(rest.len()),
            '"' | '\'' => string_length(rest),
            '\\' if rest.starts_with("\\\r\n") => 3,
            '\\' if rest.starts_with("\\\n") => 2,
            '=' | '!' | '<' | '>' if rest[1..].starts_with('=') => 2,
            _ => rest.find(|letter| !is_in_name(letter)).unwrap_or(rest.len()).max(1),
        };
        let (token, after) = rest.split_at(length);
        rest = after;
        match first {
            '#' | '\\' | ' ' | '\t' | '\r' => {}
            '"' | '\'' if tokens.pop_if(|prefix| matches!(*prefix, "f" | "F" | "rf" | "fr")).is_some() => {
                tokens.push(token);
                let fields = token.split('{').skip(1).filter_map(|field| field.split('}').next());
                tokens.extend(
                    fields.flat_map(|it| it.split(|letter| !is_in_name(letter))).filter(|it| !it.is_empty()),
                );
            }
            _ => tokens.push(token),
        }
    }
    tokens
}

/// Returns the length of the string at the start of the text, with its quotes.
fn string_length(text: &str) -> usize {
    let bytes = text.as_bytes();
    let quote = &bytes[..if text.starts_with("'''") || text.starts_with("\"\"\"") { 3 } else { 1 }];
    let mut at = quote.len();
    while let Some(rest @ [byte, ..]) = bytes.get(at..) {
        if rest.starts_with(quote) {
            return at + quote.len();
        }
        at += if *byte == b'\\' { 2 } else { 1 };
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stores(source: &str) -> bool {
        stores_data_in_sd(source, ["who"].into_iter())
    }

    #[test]
    fn arguments_and_results_in_sd_are_found() {
        for source in [
            "SD['a'] = who",
            "if 'a' not in SD: SD['a'] = args[0].lower()",
            "SD[who] = True",
            "SD['a'] = SD.get('a', '') + \\\n who",
            "SD['a'] += f'<{who}>'",
            "SD['a'] = TD['new']",
            "SD['a'] = plpy.prepare('SELECT 1').execute()",
            "rows = plpy.execute(\n  SD['plan'])\nname = rows[0]['name']; SD['a'] = name",
            "for n, row in enumerate(plpy.cursor('TABLE t')):\n  SD.setdefault('a', []).append(row)",
            "return SD.setdefault('a', who)",
            "SD.update(a=who)",
            "cache = SD.setdefault('a', {})\ncache['b'] = who",
            "cache = SD['a'] = {}\ncache['b'] = who",
            "SD['a'].add(who)",
        ] {
            assert!(stores(source), "{source}");
        }
    }

    #[test]
    fn plans_and_imports_in_sd_are_no_data() {
        for source in [
            "if 'plan' in SD:\n  plan = SD['plan']\nelse:\n  plan = plpy.prepare('SELECT $1', ['text'])\n  \
             SD['plan'] = plan\nrows = plpy.execute(plan, [who])\nreturn plan.execute([who])",
            "sql = f'TABLE {who}'\nplan = plpy.prepare(sql)\nSD[sql] = plan\nSD.setdefault(sql, plan)",
            "plan = SD.setdefault(who, plpy.prepare('TABLE ' + who))",
            "SD[TD['relid']] = TD['table_name']",
            "import json\nSD['json'] = json\njson = SD['json']\nvalue = json.loads(who)\nvalue['a'] = who",
            "SD[who] = __import__(who)",
            "np = SD['np']\nall = np.append([], who)",
            "SD['words'] = re.compile('who', who=a.who) # who\nreturn SD['words'].match(who)",
            "'''\nSD['a'] = who\n'''\nUSD['a'] = who\nif SD['a'] == who: pass",
            "SD['é\\",
        ] {
            assert!(!stores(source), "{source}");
        }
    }
}
