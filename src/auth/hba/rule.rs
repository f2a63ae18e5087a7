//! Parses the fields of a line into a rule, and matches the rule against a client.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use super::address::Address;
use super::pattern::Pattern;
use super::token::{Field, Token};
use super::{Client, HbaMatch, Peer, Rule, method};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Connection {
    Local,
    /// Matches no client, since pgbalancer offers no GSSAPI encryption.
    GssEncrypted,
    Host {
        tls: Option<bool>,
        address: Address,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Database {
    All,
    SameUser,
    SameRole,
    /// Physical replication; as in pgpool-II, also a database with this name.
    Replication,
    Name(Box<str>),
    Pattern(Pattern),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum User {
    All,
    Name(Box<str>),
    Pattern(Pattern),
    /// This role and its direct and indirect members.
    Group(Box<str>),
}

pub(super) type Include<'a> = &'a mut dyn FnMut(&str) -> io::Result<String>;

/// Fields of a line, taken from the front.
struct Fields<'a> {
    rest: std::slice::Iter<'a, Field>,
}

impl<'a> Fields<'a> {
    fn list(&mut self, what: &str) -> Result<&'a Field, String> {
        self.rest.next().ok_or_else(|| format!("end of line before {what}"))
    }

    /// Takes a field that must have exactly one name.
    fn one(&mut self, what: &str) -> Result<&'a Token, String> {
        match self.list(what)?.as_slice() {
            [token] => Ok(token),
            _ => Err(format!("multiple values specified for {what}")),
        }
    }
}

/// Parses the fields of one line.
pub(super) fn parse(
    file: Arc<str>,
    line: u32,
    fields: &[Field],
    include: Include<'_>,
) -> Result<Rule, String> {
    let mut fields = Fields { rest: fields.iter() };
    let kind = fields.one("connection type")?;
    let tls = match kind.text.as_str() {
        "local" | "host" | "hostgssenc" | "hostnogssenc" => None,
        "hostssl" => Some(true),
        "hostnossl" => Some(false),
        other => return Err(format!("invalid connection type \"{other}\"")),
    };
    let databases = parse_names(fields.list("database")?, database)?;
    let users = parse_names(fields.list("user")?, user)?;
    let connection = match kind.text.as_str() {
        "local" => Connection::Local,
        "hostgssenc" => address(&mut fields).map(|_| Connection::GssEncrypted)?,
        _ => Connection::Host { tls, address: address(&mut fields)? },
    };
    let name = match (fields.one("method")?.text.as_str(), connection == Connection::Local) {
        ("ident", true) => "peer",
        ("peer", false) => return Err("peer authentication is only supported on local sockets".to_owned()),
        (name, _) => name,
    };
    let is_condition = |option: &Field| matches!((name, option.as_slice()), ("trust" | "peer" | "cert", [token]) if token.text == "auth_query=1");
    let (conditions, options): (Vec<_>, Vec<_>) = fields.rest.cloned().partition(is_condition);
    let needs_known_user = !conditions.is_empty();
    let method = method::parse(name, options.iter(), tls == Some(true), include)?;
    if connection == Connection::Local && matches!(method, method::Method::Gss(_)) {
        return Err("gssapi authentication is not supported on local sockets".to_owned());
    }
    Ok(Rule { file, line, method, needs_known_user, connection, databases, users })
}

/// Parses the names of a field. `collect` would allocate room for four, and leave a hole in the heap for each rule.
fn parse_names<T>(field: &Field, parse: fn(&Token) -> Result<T, String>) -> Result<Box<[T]>, String> {
    let mut names = Vec::with_capacity(field.len());
    for token in field {
        names.push(parse(token)?);
    }
    Ok(names.into())
}

fn database(token: &Token) -> Result<Database, String> {
    match token.text.as_str() {
        _ if token.is_keyword("all") => Ok(Database::All),
        _ if token.is_keyword("sameuser") => Ok(Database::SameUser),
        _ if token.is_keyword("samegroup") || token.is_keyword("samerole") => Ok(Database::SameRole),
        _ if token.is_keyword("replication") => Ok(Database::Replication),
        name => match name.strip_prefix('/') {
            Some(pattern) => Pattern::new(pattern).map(Database::Pattern),
            None => Ok(Database::Name(name.into())),
        },
    }
}

/// Parses a user name. As in PostgreSQL, a slash begins a regular expression even in quotes.
pub(super) fn user(token: &Token) -> Result<User, String> {
    match token.text.split_at_checked(1) {
        _ if token.is_keyword("all") => Ok(User::All),
        Some(("+", "")) if !token.quoted => Err("missing role name after \"+\"".to_owned()),
        Some(("+", group)) if !token.quoted => Ok(User::Group(group.into())),
        Some(("/", pattern)) => Pattern::new(pattern).map(User::Pattern),
        _ => Ok(User::Name(token.text.as_str().into())),
    }
}

impl User {
    /// True if each user of the other entry surely matches.
    pub(super) fn covers(&self, other: &User) -> bool {
        match other {
            User::Name(name) => self.includes(name, None) == Some(true),
            _ => *self == User::All || self == other,
        }
    }

    /// True if the user matches; `None` if that depends on its unknown groups.
    pub(super) fn includes(&self, user: &str, groups: Option<&[String]>) -> Option<bool> {
        Some(match self {
            User::All => true,
            User::Name(name) => **name == *user,
            User::Pattern(pattern) => pattern.is_match(user),
            User::Group(group) => groups?.iter().any(|own| **own == **group),
        })
    }
}

impl Database {
    /// True if each database of the other entry surely matches.
    pub(super) fn covers(&self, other: &Database) -> bool {
        match (self, other) {
            (Database::All, _) => *other != Database::Replication,
            (Database::Pattern(pattern), Database::Name(name)) => pattern.is_match(name),
            _ => self == other,
        }
    }

    /// True if the client's database matches; `None` if that depends on its unknown groups.
    fn includes(&self, client: &Client<'_>) -> Option<bool> {
        Some(match self {
            Database::Replication => client.database == "replication",
            _ if client.is_physical_replication => false,
            Database::All => true,
            Database::SameUser => client.user == client.database,
            Database::SameRole => client.groups?.iter().any(|group| group == client.database),
            Database::Name(name) => **name == *client.database,
            Database::Pattern(pattern) => pattern.is_match(client.database),
        })
    }
}

/// Combines results as SQL's OR does; `None` is unknown.
fn any(results: impl Iterator<Item = Option<bool>>) -> Option<bool> {
    let mut combined = Some(false);
    for result in results {
        if result == Some(true) {
            return result;
        }
        combined = combined.and(result);
    }
    combined
}

fn address(fields: &mut Fields<'_>) -> Result<Address, String> {
    let token = fields.one("IP address")?;
    let text = token.text.as_str();
    if token.is_keyword("all") {
        return Ok(Address::All);
    }
    if token.is_keyword("samehost") {
        return Ok(Address::SameHost);
    }
    if token.is_keyword("samenet") {
        return Ok(Address::SameNet);
    }
    if let Some((ip, bits)) = text.split_once('/') {
        let ip = parse_ip(ip).ok_or_else(|| format!("invalid IP address \"{text}\""))?;
        let network = bits.parse().ok().and_then(|bits| Address::prefixed(ip, bits));
        return network.ok_or_else(|| format!("invalid CIDR mask in address \"{text}\""));
    }
    let Some(ip) = parse_ip(text) else {
        // Rejects mistyped addresses, which as host names would never match a client.
        if text.contains(':') || !text.contains(|c: char| c.is_ascii_alphabetic()) {
            return Err(format!("invalid IP address \"{text}\""));
        }
        return Ok(Address::Name(text.into()));
    };
    let mask = fields.one("IP mask")?.text.as_str();
    let mask = parse_ip(mask).ok_or_else(|| format!("invalid IP mask \"{mask}\""))?;
    Address::masked(ip, mask).ok_or_else(|| "IP address and mask do not match".to_owned())
}

/// Parses a numeric address as PostgreSQL does, also in the short forms of `inet_aton`: the last number fills
/// all remaining bytes, so `127.1` is 127.0.0.1, and `10` is 0.0.0.10.
fn parse_ip(text: &str) -> Option<IpAddr> {
    if let Ok(ip) = text.parse() {
        return Some(ip);
    }
    let numbers = text.split('.').map(parse_number).collect::<Option<Vec<u32>>>()?;
    let (last, first) = numbers.split_last().filter(|(_, first)| first.len() < 4)?;
    let free_bits = 32 - 8 * first.len();
    if first.iter().any(|byte| *byte > 255) || u64::from(*last) >> free_bits > 0 {
        return None;
    }
    let shifted = first.iter().zip([24, 16, 8]).map(|(byte, shift)| byte << shift);
    Some(Ipv4Addr::from_bits(shifted.sum::<u32>() | last).into())
}

/// Parses a decimal, octal (`010`) or hexadecimal (`0x8`) number.
fn parse_number(text: &str) -> Option<u32> {
    let (digits, radix) = match text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        Some(digits) => (digits, 16),
        None if text.len() > 1 && text.starts_with('0') => (text, 8),
        None => (text, 10),
    };
    digits.chars().all(|digit| digit.is_digit(radix)).then(|| u32::from_str_radix(digits, radix).ok())?
}

impl Rule {
    /// Matches the client. Asks for a lookup only if the known properties do not exclude it.
    pub(super) fn matches(&self, client: &Client<'_>) -> HbaMatch<'_> {
        let names = [
            any(self.databases.iter().map(|database| database.includes(client))),
            any(self.users.iter().map(|user| user.includes(client.user, client.groups))),
        ];
        let origin = match (&self.connection, client.peer) {
            _ if names.contains(&Some(false)) => Some(false),
            (Connection::Local, Peer::Local) => Some(true),
            (Connection::Host { tls, address }, Peer::Ip(ip)) if *tls != Some(!client.tls) => {
                address.contains(ip, client)
            }
            _ => Some(false),
        };
        match origin {
            None => HbaMatch::NeedsHostName,
            Some(false) => HbaMatch::NoMatch,
            Some(true) if names.contains(&None) => HbaMatch::NeedsGroups,
            Some(true) => HbaMatch::Rule(self),
        }
    }

    /// True if this rule surely matches every client of the other one.
    pub fn covers(&self, other: &Rule) -> bool {
        other.databases.iter().all(|database| self.databases.iter().any(|own| own.covers(database)))
            && other.users.iter().all(|user| self.users.iter().any(|own| own.covers(user)))
            && match (&self.connection, &other.connection) {
                (Connection::Host { tls, address }, Connection::Host { tls: other_tls, address: other }) => {
                    (tls.is_none() || tls == other_tls) && address.covers(other)
                }
                (own, other) => own == other,
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_addresses_are_read_as_by_postgresql() {
        for (text, expected) in [
            ("0", Some("0.0.0.0")),
            ("10", Some("0.0.0.10")),
            ("127.1", Some("127.0.0.1")),
            ("10.1.258", Some("10.1.1.2")),
            ("010.0x10.0.1", Some("8.16.0.1")),
            ("4294967295", Some("255.255.255.255")),
            ("::1", Some("::1")),
            ("10.256.0.1", None),
            ("10.0.0.256", None),
            ("4294967296", None),
            ("1.2.3.4.5", None),
            ("08.1", None),
            ("10.", None),
            ("0x", None),
            ("", None),
            ("a.b", None),
        ] {
            assert_eq!(parse_ip(text), expected.map(|ip| ip.parse().unwrap()), "{text}");
        }
    }
}
