//! Parses the fields of a line into a rule, and matches the rule against a client.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use super::address::Address;
use super::token::{Field, Token, names};
use super::{Client, Peer, Rule, method};

/// Maximum nesting depth of `@` files.
const MAX_DEPTH: u32 = 10;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Connection {
    Local,
    Host { tls: Option<bool>, address: Address },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Database {
    All,
    SameUser,
    Name(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum User {
    All,
    Name(String),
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
pub(super) fn parse(line: u32, fields: &[Field], include: Include<'_>) -> Result<Rule, String> {
    let mut fields = Fields { rest: fields.iter() };
    let kind = fields.one("connection type")?;
    let tls = match kind.text.as_str() {
        "local" | "host" => None,
        "hostssl" => Some(true),
        "hostnossl" => Some(false),
        other => return Err(format!("invalid connection type \"{other}\"")),
    };
    let databases = list(fields.list("database")?, include, database)?;
    let users = list(fields.list("user")?, include, user)?;
    let connection = match kind.text.as_str() {
        "local" => Connection::Local,
        _ => Connection::Host { tls, address: address(&mut fields)? },
    };
    let method = method::parse(fields.one("method")?, fields.rest, tls == Some(true), include)?;
    if connection == Connection::Local && matches!(method, method::Method::Gss(_)) {
        return Err("gssapi authentication is not supported on local sockets".to_owned());
    }
    Ok(Rule { line, method, connection, databases, users })
}

pub(super) fn list<T>(
    field: &Field,
    include: Include<'_>,
    read: fn(&Token) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let mut found = Vec::new();
    expand(field, include, 0, &mut |token| {
        found.push(read(token)?);
        Ok(())
    })?;
    Ok(found)
}

/// Passes each name of a field to `take`, including the names in `@` files.
fn expand(
    field: &Field,
    include: Include<'_>,
    depth: u32,
    take: &mut dyn FnMut(&Token) -> Result<(), String>,
) -> Result<(), String> {
    for token in field {
        match token.text.strip_prefix('@').filter(|name| !token.quoted && !name.is_empty()) {
            None => take(token)?,
            Some(name) if depth >= MAX_DEPTH => {
                return Err(format!("\"@\" files are nested too deeply at \"{name}\""));
            }
            Some(name) => {
                let text =
                    include(name).map_err(|error| format!("could not open file \"{name}\": {error}"))?;
                expand(&names(&text)?, include, depth + 1, take)?;
            }
        }
    }
    Ok(())
}

fn database(token: &Token) -> Result<Database, String> {
    match token.text.as_str() {
        _ if token.is_keyword("all") => Ok(Database::All),
        _ if token.is_keyword("sameuser") => Ok(Database::SameUser),
        name if token.is_keyword("samegroup") || token.is_keyword("samerole") => {
            Err(format!("database \"{name}\" is not supported"))
        }
        name => Ok(Database::Name(name.to_owned())),
    }
}

fn user(token: &Token) -> Result<User, String> {
    match token.text.as_str() {
        _ if token.is_keyword("all") => Ok(User::All),
        name if name.starts_with('+') && !token.quoted => Err(format!("group \"{name}\" is not supported")),
        name => Ok(User::Name(name.to_owned())),
    }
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
        return Ok(Address::Name(text.to_owned()));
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
    /// True if the rule matches this client.
    /// `None` if the client's host name must be looked up first.
    pub(super) fn matches(&self, client: &Client<'_>) -> Option<bool> {
        let names = self.databases.iter().any(|wanted| match wanted {
            Database::All => !client.is_physical_replication,
            Database::SameUser => !client.is_physical_replication && client.user == client.database,
            Database::Name(name) => name == client.database,
        }) && self.users.iter().any(|wanted| match wanted {
            User::All => true,
            User::Name(name) => name == client.user,
        });
        match (&self.connection, client.peer) {
            (Connection::Local, Peer::Local) => Some(names),
            (Connection::Host { tls, address }, Peer::Ip(ip)) if names => {
                match tls.is_none_or(|wanted| wanted == client.tls) {
                    true => address.contains(ip, client),
                    false => Some(false),
                }
            }
            _ => Some(false),
        }
    }

    /// True if this rule surely matches every client of the other one.
    pub fn covers(&self, other: &Rule) -> bool {
        let covers_database = |database: &Database| {
            let is_replication = matches!(database, Database::Name(name) if name == "replication");
            self.databases.contains(database) || (self.databases.contains(&Database::All) && !is_replication)
        };
        other.databases.iter().all(covers_database)
            && other.users.iter().all(|user| self.users.contains(user) || self.users.contains(&User::All))
            && match (&self.connection, &other.connection) {
                (Connection::Host { tls, address }, Connection::Host { tls: other_tls, address: other }) => {
                    (tls.is_none() || tls == other_tls) && (*address == Address::All || address == other)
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
