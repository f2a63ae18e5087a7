//! Tokenizer for pool_hba.conf and pool_ident.conf.
//! Whitespace separates fields, commas separate the names of a field. Names may be `"quoted"`, `#` begins a
//! comment, and a backslash at the end of a line without a comment continues it.

use std::iter::Peekable;
use std::str::Chars;

use base::sys::user_file;

/// Other white space belongs to a name, as in PostgreSQL.
const BLANKS: [char; 3] = [' ', '\t', '\r'];

const CONTINUED_COMMENT: &str = "the comment ends in a backslash, so it is unclear whether the next line applies: remove the \
                                 backslash, or begin the next line with #";

/// A name. Quoted names are never keywords.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Token {
    pub(super) text: String,
    pub(super) quoted: bool,
}

impl Token {
    /// True if the token is this keyword.
    pub(super) fn is_keyword(&self, keyword: &str) -> bool {
        !self.quoted && self.text == keyword
    }

    /// Returns why the name does not match whom its author has meant. PostgreSQL and pgpool-II accept such names, so this is no error.
    pub(super) fn find_mistake(&self) -> Option<String> {
        let name = self.text.strip_prefix('+').unwrap_or(&self.text);
        let is_invisible =
            |c: char| c.is_whitespace() && !c.is_ascii() || matches!(c, '\u{200b}' | '\u{feff}');
        if self.quoted {
            None
        } else if name.starts_with('\'') || name.starts_with(user_file::FALSE_QUOTES) {
            Some(format!("the quotes of {} are a part of the name, because only \" quotes a name", self.text))
        } else {
            name.contains(is_invisible)
                .then(|| format!("the name {:?} has an invisible character", self.text))
        }
    }
}

/// Returns a warning for each mistaken name of a line.
pub(super) fn find_mistakes<'a>(
    file: &'a str,
    line: u32,
    fields: &'a [Field],
) -> impl Iterator<Item = String> {
    let mistakes = fields.iter().flatten().filter_map(Token::find_mistake);
    mistakes.map(move |text| format!("{file}:{line}: {text}"))
}

/// The names of one field.
pub(super) type Field = Vec<Token>;

/// A logical line: its fields, or why it could not be split.
pub(super) struct Line {
    /// Number of its first physical line, from 1.
    pub(super) number: u32,
    pub(super) fields: Result<Vec<Field>, String>,
}

/// Splits a file into logical lines, without empty ones.
pub(super) fn lines(text: &str) -> impl Iterator<Item = Line> {
    let mut numbered = (1..).zip(text.lines()).peekable();
    let all = std::iter::from_fn(move || {
        let (number, first) = numbered.next()?;
        let mut whole = String::new();
        let mut last = first;
        let mut is_quoted = false;
        let mut hides_next_line = false;
        while let Some(start) = last.trim_end_matches('\r').strip_suffix('\\') {
            // PostgreSQL takes the next line as a part of this comment, while pgpool-II applies it. Either choice could admit a
            // client that the author meant to reject.
            if has_comment(start, &mut is_quoted) {
                hides_next_line = numbered.peek().is_some_and(|(_, next)| fields(next) != Ok(Vec::new()));
                break;
            }
            whole.push_str(start);
            last = numbered.next().map_or("", |(_, next)| next);
        }
        whole.push_str(last);
        let fields = if hides_next_line { Err(CONTINUED_COMMENT.to_owned()) } else { fields(&whole) };
        Some(Line { number, fields })
    });
    all.filter(|line| !line.fields.as_ref().is_ok_and(Vec::is_empty))
}

/// True if the text has a `#` outside quotes. `is_quoted` carries an open quote from one physical line to the next.
fn has_comment(text: &str, is_quoted: &mut bool) -> bool {
    text.chars().any(|c| {
        *is_quoted ^= c == '"';
        c == '#' && !*is_quoted
    })
}

fn fields(line: &str) -> Result<Vec<Field>, String> {
    let mut rest = line.chars().peekable();
    let mut fields: Vec<Field> = Vec::new();
    // As in PostgreSQL, a comma joins the next name to the field only if it follows the name directly.
    let mut joined = false;
    loop {
        while rest.next_if(|c| BLANKS.contains(c) || *c == ',').is_some() {}
        if matches!(rest.peek(), None | Some('#')) {
            return Ok(fields);
        }
        let token = token(&mut rest)?;
        match fields.last_mut() {
            Some(field) if joined => field.push(token),
            _ => fields.push(vec![token]),
        }
        joined = rest.peek() == Some(&',');
    }
}

/// Takes the next name, up to whitespace, a comma or a comment outside quotes.
fn token(rest: &mut Peekable<Chars<'_>>) -> Result<Token, String> {
    let mut found = Token { text: String::new(), quoted: rest.peek() == Some(&'"') };
    let mut inside = false;
    while let Some(c) = rest.next_if(|c| inside || !(BLANKS.contains(c) || matches!(c, ',' | '#'))) {
        match c {
            '"' if inside && rest.next_if_eq(&'"').is_some() => found.text.push('"'),
            '"' => inside = !inside,
            _ => found.text.push(c),
        }
    }
    if user_file::is_garbled(&found.text) {
        return Err("a name holds a zero byte or is not UTF-8".to_owned());
    }
    if inside { Err("unterminated quoted name".to_owned()) } else { Ok(found) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_split_into_fields_and_names() {
        let cases: [(&str, &[&[&str]]); 7] = [
            ("", &[]),
            ("  # only a comment", &[]),
            ("a b\tc", &[&["a"], &["b"], &["c"]]),
            ("a,b, c ,d", &[&["a", "b", "c"], &["d"]]),
            ("\"a b\",c#d", &[&["a b", "c"]]),
            ("\"a\"\"b\" \"#,\"", &[&["a\"b"], &["#,"]]),
            ("a, # rest", &[&["a"]]),
        ];
        for (line, want) in cases {
            let found = fields(line).unwrap();
            let texts: Vec<Vec<&str>> =
                found.iter().map(|field| field.iter().map(|t| t.text.as_str()).collect()).collect();
            assert_eq!(texts, want, "{line}");
        }
    }

    #[test]
    fn quoted_names_are_not_keywords() {
        let found = fields("all \"all\"").unwrap();
        assert!(found[0][0].is_keyword("all") && !found[1][0].is_keyword("all"));
    }

    #[test]
    fn comment_never_swallows_the_next_line() {
        for (text, expected) in [
            ("# C:\\\na", vec![(1, None), (2, Some(1))]),
            ("a # C:\\\r\nb", vec![(1, None), (2, Some(1))]),
            ("# a \\\n# b \\\n\nc", vec![(4, Some(1))]),
            ("\"a\\\n#\" \\\nb", vec![(1, Some(2))]),
        ] {
            let found = lines(text).map(|it| (it.number, it.fields.ok().map(|it| it.len())));
            assert_eq!(found.collect::<Vec<_>>(), expected, "{text}");
        }
    }

    #[test]
    fn backslash_joins_lines() {
        let found = lines("a \\\nb\n\nc\\");
        let numbers: Vec<_> = found.map(|line| (line.number, line.fields.as_ref().unwrap().len())).collect();
        assert_eq!(numbers, [(1, 2), (4, 1)]);
    }
}
