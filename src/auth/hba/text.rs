//! Rules as text, for programs that write them to another file.

use super::include;
use super::rule::{self, Database, Include, User};
use super::token::{Field, Token};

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

/// Quotes a name, so that it is no keyword. A name that begins with a slash becomes an expression for exactly that name.
pub fn quote(name: &str) -> String {
    let name = if name.starts_with('/') { format!("/^{}$", regex::escape(name)) } else { name.to_owned() };
    quote_value(&name)
}

/// Quotes the value of an option, such as a password.
pub fn quote_value(value: &str) -> String {
    format!("\"{}\"", value.replace('"', "\"\""))
}

/// Returns the number of each line with its rule or error. `include` is that of [`super::parse`].
pub fn split_rules(text: &str, include: Include<'_>) -> Vec<(u32, Result<RuleText, String>)> {
    let mut rules = Vec::new();
    include::visit_lines(text, include, &include::no_directories, &mut |line, include| {
        let rule = match line.file {
            Some(file) => {
                Err(format!("the line is in the included file \"{file}\", and cannot be converted"))
            }
            None => line.fields.and_then(|fields| split(&fields, include)),
        };
        rules.push((line.number, rule));
    });
    rules
}

fn split(fields: &[Field], include: Include<'_>) -> Result<RuleText, String> {
    const NO_NAME: &str = "groups and regular expressions cannot be converted: list the names";
    let rule = rule::parse("".into(), 0, fields, include)?;
    if rule.databases.iter().any(|database| matches!(database, Database::SameRole | Database::Pattern(_))) {
        return Err(NO_NAME.to_owned());
    }
    let users = rule.users.into_iter().map(|user| match user {
        User::All => Ok(None),
        User::Name(name) => Ok(Some(name.into_string())),
        User::Pattern(_) | User::Group(_) => Err(NO_NAME),
    });
    let users = users.collect::<Result<Vec<_>, _>>()?.into_iter();
    let mut texts = fields.iter().map(|field| field.iter().map(written).collect::<Vec<_>>().join(","));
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
