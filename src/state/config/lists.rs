//! Structured lists: redirect preferences, connection limits, object relationships, networks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use super::field::Field;
use super::value::{Value, find_word};
use super::{PoolMode, pattern_list};
use base::types::NodeId;

/// An item of a redirect preference list: `pattern:node(weight)`.
#[derive(Clone, Debug, PartialEq)]
pub struct Redirect {
    /// Regular expression for the name of a user, database or application.
    pub pattern: String,
    /// Target of its reads.
    pub to: RedirectTo,
    /// Fraction of the reads that are redirected, 0 to 1.
    pub weight: f64,
}

/// Target of the reads in a redirect preference list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RedirectTo {
    Node(NodeId),
    Primary,
    /// A standby, chosen by weight.
    Standby,
}

/// An item of `dml_adaptive_object_relationship_list`: an object, and a table written along with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relationship {
    /// Written table or called function, without the parentheses.
    pub object: String,
    /// True if the object is a function.
    pub is_function: bool,
    /// Table that is written as well.
    pub dependent: String,
}

/// Parses a redirect preference list.
///
/// # Errors
/// An item is invalid.
pub fn parse_redirects(text: &str) -> Result<Vec<Redirect>, String> {
    items(text).map(parse_redirect).collect()
}

/// Parses `dml_adaptive_object_relationship_list`.
///
/// # Errors
/// An item is invalid.
pub fn parse_relationships(text: &str) -> Result<Vec<Relationship>, String> {
    items(text).map(parse_relationship).collect()
}

/// Checks a redirect preference list for the parameter table.
pub(super) fn check_redirects(text: &str) -> Result<String, String> {
    parse_redirects(text).map(|_| text.to_owned())
}

/// Checks `dml_adaptive_object_relationship_list` for the parameter table.
pub(super) fn check_relationships(text: &str) -> Result<String, String> {
    parse_relationships(text).map(|_| text.to_owned())
}

/// What `function_state_list` says about a function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FunctionState {
    Stateless,
    Stateful,
}

/// Parses `function_state_list`. A name may have a schema, and `*` stands for any characters.
///
/// # Errors
/// The text for the first invalid item.
pub fn parse_function_states(text: &str) -> Result<Vec<(&str, FunctionState)>, String> {
    let is_name =
        |name: &str| !name.is_empty() && name.chars().all(|it| it.is_alphanumeric() || "_.*".contains(it));
    items(text)
        .map(|item| match item.split_once(':').map(|(name, state)| (name.trim(), state.trim())) {
            Some((name, "stateless")) if is_name(name) => Ok((name, FunctionState::Stateless)),
            Some((name, "stateful")) if is_name(name) => Ok((name, FunctionState::Stateful)),
            _ => Err(format!(
                "\"{item}\" is not name:stateless or name:stateful; write * for special characters"
            )),
        })
        .collect()
}

/// Checks `function_state_list` for the parameter table.
pub(super) fn check_function_states(text: &str) -> Result<String, String> {
    parse_function_states(text).map(|_| text.to_owned())
}

/// Returns the items of a list of `name:mode`.
pub(super) fn modes(text: &str) -> impl Iterator<Item = (&str, PoolMode)> {
    items(text).filter_map(|item| parse_mode(item).ok())
}

/// Checks a list of `name:mode` for the parameter table.
pub(super) fn check_modes(text: &str) -> Result<String, String> {
    items(text).try_for_each(|item| parse_mode(item).map(drop)).map(|()| text.to_owned())
}

fn parse_mode(item: &str) -> Result<(&str, PoolMode), String> {
    let parts = item.rsplit_once(':').filter(|(name, _)| !name.is_empty()).and_then(|(name, mode)| {
        let word = find_word(mode, PoolMode::WORDS).ok()?;
        Some((name.trim(), PoolMode::from_value(Value::Word(word))?))
    });
    parts.ok_or_else(|| format!("\"{item}\" is not name:mode, where the mode is a value of pool_mode"))
}

/// Returns the items of a list of `name:limit`.
pub(super) fn limits(text: &str) -> impl Iterator<Item = (&str, u64)> {
    items(text).filter_map(|item| parse_limit(item).ok())
}

/// Returns the limit of a name in a list of `name:limit`.
pub fn limit_in_list(text: &str, name: &str) -> Option<u64> {
    limits(text).find(|(known, _)| *known == name).map(|(_, most)| most)
}

/// Returns the limits of a list of `name:limit` by name, for many lookups. The first item of a name counts.
pub fn limits_by_name(text: &str) -> BTreeMap<String, u64> {
    let mut by_name = BTreeMap::new();
    for (name, most) in limits(text) {
        by_name.entry(name.to_owned()).or_insert(most);
    }
    by_name
}

/// Checks a list of `name:limit` for the parameter table.
pub(super) fn check_limits(text: &str) -> Result<String, String> {
    items(text).try_for_each(|item| parse_limit(item).map(drop)).map(|()| text.to_owned())
}

fn parse_limit(item: &str) -> Result<(&str, u64), String> {
    // The name may contain colons, so the last one is the separator.
    let parts = item.rsplit_once(':').map(|(name, most)| (name.trim(), most.trim().parse::<u64>()));
    match parts {
        Some((name, Ok(most))) if !name.is_empty() => Ok((name, most)),
        _ => Err(format!("\"{item}\" is not name:limit, where the limit is an integer of at least 0")),
    }
}

fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn parse_redirect(item: &str) -> Result<Redirect, String> {
    let wrong = |why: &str| format!("\"{item}\" is not name:node(weight): {why}");
    // The pattern may contain colons, as in [[:alpha:]], so the last one is the separator.
    let (name, node) = item.rsplit_once(':').ok_or_else(|| wrong("there is no colon"))?;
    let (node, weight) = match node.split_once('(') {
        Some((node, weight)) => {
            let weight = weight.trim_end().strip_suffix(')').and_then(|weight| weight.trim().parse().ok());
            let weight = weight.filter(|weight| (0.0..=1.0).contains(weight));
            (node, weight.ok_or_else(|| wrong("the weight is a number from 0 to 1 in parentheses"))?)
        }
        None => (node, 1.0),
    };
    let to = match node.trim().to_ascii_lowercase().as_str() {
        "primary" => RedirectTo::Primary,
        "standby" => RedirectTo::Standby,
        number => {
            RedirectTo::Node(number.parse().map_err(|_| wrong("the node is a number, primary or standby"))?)
        }
    };
    pattern_list::check(&[name])?;
    Ok(Redirect { pattern: name.trim().to_owned(), to, weight })
}

fn parse_relationship(item: &str) -> Result<Relationship, String> {
    let parts = item.split_once(':').map(|(object, dependent)| (object.trim(), dependent.trim()));
    let Some((object, dependent)) =
        parts.filter(|(object, dependent)| !object.is_empty() && !dependent.is_empty())
    else {
        return Err(format!("\"{item}\" is not table:table or function():table"));
    };
    let function = object.strip_suffix("()").map(str::trim);
    Ok(Relationship {
        object: function.unwrap_or(object).to_owned(),
        is_function: function.is_some(),
        dependent: dependent.to_owned(),
    })
}

/// Parses addresses and networks that are separated by commas.
fn parse_networks(list: &str) -> impl Iterator<Item = Result<IpNet, String>> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty()).map(|item| {
        let network = item.parse().or_else(|_| item.parse::<IpAddr>().map(IpNet::from));
        network.map_err(|_| format!("\"{item}\" is neither an IP address nor a network such as 10.0.0.0/24"))
    })
}

pub(super) fn check_networks(list: &str) -> Result<String, String> {
    parse_networks(list).find_map(Result::err).map_or_else(|| Ok(list.to_owned()), Err)
}

/// True if a list of networks contains the address.
pub fn is_in_networks(list: &str, address: IpAddr) -> bool {
    parse_networks(list).flatten().any(|network| network.contains(&address.to_canonical()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_contain_their_addresses() {
        let list = check_networks("10.0.0.0/24, 192.0.2.1,fd00::/8").unwrap();
        let is_listed = |address: &str| is_in_networks(&list, address.parse().unwrap());
        assert_eq!(["10.0.0.9", "::ffff:10.0.0.9", "192.0.2.1", "fd00::1"].map(is_listed), [true; 4]);
        assert_eq!(["10.0.1.9", "192.0.2.2", "::1"].map(is_listed), [false; 3]);
        assert!(check_networks("10.0.0.0/33").unwrap_err().contains("\"10.0.0.0/33\" is neither"));
        assert!(check_networks("::1, localhost").unwrap_err().contains("\"localhost\" is neither"));
    }

    #[test]
    fn limits_are_found_by_the_whole_name() {
        let list = "ann:5, odd:name:7 ,bob:0";
        assert_eq!(check_limits(list), Ok(list.to_owned()));
        for (name, most) in
            [("ann", Some(5)), ("an", None), ("odd:name", Some(7)), ("bob", Some(0)), ("", None)]
        {
            assert_eq!(limit_in_list(list, name), most, "{name}");
            assert_eq!(limits_by_name(&format!("{list}, ann:9")).get(name).copied(), most, "{name}");
        }
        for wrong in ["ann", "ann:", ":5", "ann:-1", "ann:x", "ann:5,bob"] {
            let error = check_limits(wrong).unwrap_err();
            assert!(error.contains("is not name:limit"), "{error}");
        }
        assert_eq!(limit_in_list("", "ann"), None);
    }

    #[test]
    fn redirect_lists_of_the_pgpool_manual() {
        let found =
            parse_redirects("postgres:primary,mydb[01]:1(0.3), mydb2 : standby ( 0.5 ) ,[[:alpha:]]+:2,")
                .unwrap();
        let read: Vec<_> = found.iter().map(|r| (r.pattern.as_str(), r.to, r.weight)).collect();
        let expected = [
            ("postgres", RedirectTo::Primary, 1.0),
            ("mydb[01]", RedirectTo::Node(1), 0.3),
            ("mydb2", RedirectTo::Standby, 0.5),
            ("[[:alpha:]]+", RedirectTo::Node(2), 1.0),
        ];
        assert_eq!(read, expected);
        assert_eq!(parse_redirects(""), Ok(Vec::new()));
        for (wrong, why) in [
            ("a", "there is no colon"),
            ("a:b", "the node is a number"),
            ("a:1(", "the weight is a number"),
            ("a:1(2)", "the weight is a number"),
            ("a:1(NaN)", "the weight is a number"),
            ("a:-1", "the node is a number"),
            ("a(:1", "not a valid regular expression"),
            ("a:1(0.5", "the weight is a number"),
            ("a:(0.5)", "the node is a number"),
        ] {
            let error = parse_redirects(wrong).unwrap_err();
            assert!(error.contains(why), "{wrong:?}: {error}");
        }
    }

    #[test]
    fn relationships_of_tables_and_functions() {
        let found = parse_relationships("table_1:table_2, put ():s.table_3").unwrap();
        assert_eq!((found[0].object.as_str(), found[0].is_function), ("table_1", false));
        assert_eq!((found[1].object.as_str(), found[1].is_function), ("put", true));
        assert_eq!(found[1].dependent, "s.table_3");
        for wrong in ["a", "a:", ":b"] {
            let error = parse_relationships(wrong).err().unwrap();
            assert!(error.contains("is not table:table"), "{error}");
        }
    }
}
