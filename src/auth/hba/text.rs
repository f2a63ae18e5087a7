//! Rules as text, for programs that write them to another file.

use super::rule::{self, Include, User};
use super::token::{self, Field, Token};

/// The fields of a valid rule, with the names from `@` files. All but `users` are quoted as in a file.
#[derive(Debug)]
pub struct RuleText {
    pub kind: String,
    pub databases: String,
    /// `None` for all users.
    pub users: Option<Vec<String>>,
    /// With its mask; empty for `local`.
    pub address: String,
    pub method: String,
    pub options: String,
}

/// Quotes a name, so that it is no keyword.
pub fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns the number of each line with its rule or error. `include` is that of [`super::parse`].
pub fn split_rules(text: &str, include: Include<'_>) -> Vec<(u32, Result<RuleText, String>)> {
    let lines = token::lines(text).into_iter();
    lines.map(|line| (line.number, line.fields.and_then(|fields| split(&fields, include)))).collect()
}

fn split(fields: &[Field], include: Include<'_>) -> Result<RuleText, String> {
    let users = rule::parse(0, fields, include)?.users.into_iter().map(|user| match user {
        User::All => None,
        User::Name(name) => Some(name),
    });
    let texts = fields.iter().map(|field| Ok(rule::list(field, include, |it| Ok(written(it)))?.join(",")));
    let mut texts = texts.collect::<Result<Vec<_>, String>>()?.into_iter();
    let [kind, databases, _users] = std::array::from_fn(|_| texts.next().unwrap_or_default());
    let (options, mut rest): (Vec<_>, Vec<_>) = texts.partition(|text| text.contains('='));
    let method = rest.pop().unwrap_or_default();
    let [kind, method] = [kind, method].map(|word| word.replace('"', ""));
    Ok(RuleText {
        kind,
        databases,
        users: users.collect(),
        address: rest.join(" "),
        method,
        options: options.join(" "),
    })
}

fn written(token: &Token) -> String {
    let is_plain = !token.quoted && !token.text.contains(|c: char| c.is_whitespace() || "\",#".contains(c));
    if is_plain { token.text.clone() } else { quote(&token.text) }
}
