//! Finds the lines of `auth_hba_file` that have no effect in pgbouncer 1.26, although PostgreSQL would apply them.
//!
//! Both mistakes could admit further clients: to keep a skipped `trust`, and to skip an applied `reject`. So a line is skipped
//! only for a known reason. Any other line must be valid in pool_hba.conf, or the conversion fails.

use std::net::IpAddr;

const METHODS: [&str; 8] = ["cert", "ldap", "md5", "password", "peer", "reject", "scram-sha-256", "trust"];

/// Returns the part of a line that makes pgbouncer ignore it. `maps`: the text of `auth_ident_file`.
///
/// # Errors
/// pgbouncer applies the line, but with another meaning.
pub(super) fn reason_to_skip(line: &str, maps: &str) -> Result<Option<&'static str>, &'static str> {
    let fields = split(line);
    let words: Vec<String> = fields.iter().map(|names| names.join(",")).collect();
    let mut words = words.iter().map(String::as_str);
    let Some(kind) = words.next() else { return Ok(None) };
    if !matches!(kind, "local" | "host" | "hostssl" | "hostnossl") {
        return Ok(Some("this type"));
    }
    let [_, databases, users, ..] = fields.as_slice() else { return Ok(Some("too few fields")) };
    if databases
        .iter()
        .chain(users)
        .any(|name| name.starts_with('+') || name == "samerole" || name == "samegroup")
    {
        return Ok(Some("a group"));
    }
    // pgbouncer reads the keywords for databases in the field of the users, too.
    if *users == ["replication"] {
        return Ok(Some("the unquoted user replication"));
    }
    if users.iter().any(|name| name == "replication" || name == "sameuser") {
        return Err("pgbouncer takes the users replication and sameuser for keywords: quote or remove them");
    }
    let mut words = words.skip(2);
    if kind != "local"
        && let Some(reason) = check_address(&mut words)
    {
        return Ok(Some(reason));
    }
    let Some(method) = words.next().filter(|method| METHODS.contains(method)) else {
        return Ok(Some("this method"));
    };
    let is_map = |name: &str| maps.lines().any(|line| line.split_whitespace().next() == Some(name));
    let has_known_options = words.next().is_none_or(|option| option.strip_prefix("map=").is_some_and(is_map))
        && words.next().is_none();
    Ok(if has_known_options || method == "ldap" { None } else { Some("an unknown option or map") })
}

/// Takes an address with its mask, and returns why it matches no client.
fn check_address<'a>(words: &mut impl Iterator<Item = &'a str>) -> Option<&'static str> {
    let word = words.next().filter(|word| *word != "all")?;
    let (address, length) = word.split_once('/').unzip();
    let Some(address) = leading_bits(address.unwrap_or(word)) else { return Some("a name as its address") };
    let host_bits = match length {
        Some(length) => u128::MAX.unbounded_shr(length.parse().ok()?),
        None => match words.next().and_then(leading_bits) {
            Some(mask) => !mask,
            None => return Some("an address without a mask"),
        },
    };
    (address & host_bits != 0).then_some("an address that has bits outside its mask")
}

/// Parses an IP address to the highest bits of a number.
fn leading_bits(address: &str) -> Option<u128> {
    Some(match address.parse::<IpAddr>().ok()? {
        IpAddr::V4(address) => u128::from(address.to_bits()) << 96,
        IpAddr::V6(address) => address.to_bits(),
    })
}

/// Returns the names in each field, with their quotes. Unlike in PostgreSQL, a comma may follow a blank, and a quote ends a word.
fn split(line: &str) -> Vec<Vec<String>> {
    let mut fields: Vec<Vec<String>> = Vec::new();
    let mut letters = line.chars().peekable();
    let mut follows_comma = false;
    let is_separator = |letter: char| letter.is_ascii_whitespace() || letter == ',';
    while let Some(first) = letters.next_if(|letter| *letter != '#') {
        if is_separator(first) {
            follows_comma |= first == ',';
            continue;
        }
        let mut name = String::from(first);
        let mut is_in_quotes = first == '"';
        while let Some(letter) = letters.next_if(|&letter| match first {
            '"' => is_in_quotes || letter == '"',
            _ => !is_separator(letter) && !matches!(letter, '"' | '#'),
        }) {
            is_in_quotes ^= letter == '"';
            name.push(letter);
        }
        match fields.last_mut() {
            Some(names) if follows_comma => names.push(name),
            _ => fields.push(vec![name]),
        }
        follows_comma = false;
    }
    fields
}

#[test]
fn applied_lines_are_never_skipped() {
    for line in [
        "host a ,b all all reject",
        "host \"a \"\"#\" \"+b\",\"replication\" ::1/128 reject#text",
        "host all all 10.0.0.0 255.0.0.0 ldap ldapserver=a ldapprefix=\"cn=\"",
        "local replication all peer map=staff",
    ] {
        assert_eq!(reason_to_skip(line, "staff a b"), Ok(None), "{line}");
    }
}
