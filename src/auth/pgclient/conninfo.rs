//! Reads and changes `primary_conninfo`, and keeps all other settings in it.

use std::collections::BTreeMap;

use base::net::{ServerAddress, split_port};

/// What pgbalancer has stopped on a server.
///
/// It is noted at the start of `primary_conninfo`, so that each later process can revert it. libpq refuses the unknown
/// option, and this stops the WAL receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fence {
    /// The WAL receiver of a standby.
    Receiver,
    /// The writes of a former primary, with `default_transaction_read_only`.
    Writes,
    /// The WAL receiver of a server that may be a copy. Only `rejoin` reverts this, on the server's host.
    Held,
}

impl Fence {
    /// Returns the text before the original connection string.
    pub fn prefix(self) -> &'static str {
        match self {
            Fence::Receiver => "stopped_by_pgbalancer=receiver ",
            Fence::Writes => "stopped_by_pgbalancer=writes ",
            Fence::Held => "stopped_by_pgbalancer=held ",
        }
    }

    /// Returns the fence in a connection string, and the original string.
    pub fn split(conninfo: &str) -> (Option<Fence>, &str) {
        let strip = |fence: Fence| Some((Some(fence), conninfo.strip_prefix(fence.prefix())?));
        [Fence::Receiver, Fence::Writes, Fence::Held].into_iter().find_map(strip).unwrap_or((None, conninfo))
    }
}

/// Where and how a standby is configured to stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// Host and port; `None` if there are none or several.
    pub address: Option<ServerAddress>,
    /// Its name in `synchronous_standby_names`.
    pub name: String,
    pub fence: Option<Fence>,
}

impl Source {
    /// Interprets the parameters `primary_conninfo` and `cluster_name`.
    pub fn parse(conninfo: &str, cluster_name: &str) -> Source {
        let (fence, conninfo) = Fence::split(conninfo);
        let settings = settings(conninfo).unwrap_or_default();
        let get = |name: &str| settings.iter().rev().find(|(key, _)| key == name).map(|(_, it)| it.as_str());
        let host = get("host").or_else(|| get("hostaddr")).filter(|host| !host.contains(','));
        let address = host
            .map(str::to_owned)
            .zip(get("port").map_or(Some(5432), |port| port.parse().ok()))
            .map(ServerAddress::from);
        let names = [get("application_name").unwrap_or_default(), cluster_name];
        let name = names.into_iter().find(|name| !name.is_empty()).unwrap_or("walreceiver");
        Source { address, name: name.to_owned(), fence }
    }
}

/// Returns the name of the physical slot of a server that has no `primary_slot_name`, because it has never been a standby.
///
/// It is its `application_name`, reduced to what PostgreSQL allows: 63 lower-case letters, digits and underscores.
pub fn default_slot_name(application_name: &str) -> String {
    let allowed =
        |letter: char| if letter.is_ascii_alphanumeric() { letter.to_ascii_lowercase() } else { '_' };
    application_name.chars().map(allowed).take(63).collect()
}

/// Returns all settings of a connection string or URI; `None` if it is invalid.
pub fn settings(conninfo: &str) -> Option<Vec<(String, String)>> {
    match ["postgresql://", "postgres://"].iter().find_map(|scheme| conninfo.strip_prefix(scheme)) {
        Some(rest) => uri_settings(rest),
        None => parse(conninfo),
    }
}

/// As [`settings`], with the last value of each name.
pub fn options(conninfo: &str) -> Option<BTreeMap<String, String>> {
    settings(conninfo).map(BTreeMap::from_iter)
}

/// Splits a URI without its scheme into login, hosts, and the rest.
///
/// For libpq, the login ends at the first `@` before any `/`. This differs only where libpq gets a host that cannot be meant: a
/// password may contain `@`, and in `host?user=ann@example.com` that belongs to the parameter.
pub fn split_uri(rest: &str) -> (&str, &str, &str) {
    let start = rest.split('/').next().unwrap_or_default();
    let is_parameter = |login: &&str| {
        login.split(['?', '&']).skip(1).any(|it| it.starts_with("user=") || it.starts_with("password="))
    };
    let login = match start.split('?').next().and_then(|it| it.rsplit_once('@')) {
        Some((login, _)) => Some(login),
        None => start.split_once('@').map(|(login, _)| login).filter(|login| !is_parameter(login)),
    };
    let rest = login.and_then(|login| rest.get(login.len() + 1..)).unwrap_or(rest);
    let (hosts, end) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    (login.unwrap_or_default(), hosts, end)
}

/// Returns the settings of a URI without its scheme, as libpq does; `None` if it is invalid.
pub fn uri_settings(rest: &str) -> Option<Vec<(String, String)>> {
    let (login, hosts, end) = split_uri(rest);
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (path, query) = end.split_once('?').unwrap_or((end, ""));
    let (hosts, ports): (Vec<&str>, Vec<&str>) =
        hosts.split(',').map(split_port).map(|(host, port)| (host, port.unwrap_or_default())).unzip();
    let hosts = hosts.join(",");
    let ports = ports.join(",");
    let database = path.strip_prefix('/').unwrap_or(path);
    let parts =
        [("user", user), ("password", password), ("host", &hosts), ("port", &ports), ("dbname", database)];
    let parameters = query.split('&').filter(|it| !it.is_empty()).map(|it| it.split_once('='));
    let decode = |text| Some(percent_encoding::percent_decode_str(text).decode_utf8().ok()?.into_owned());
    let pairs = parts.into_iter().filter(|(_, value)| !value.is_empty()).map(Some).chain(parameters);
    pairs.map(|pair| decode(pair?.0).zip(decode(pair?.1))).collect()
}

/// Returns the parameters of a startup packet with these words at the start of `options`.
pub fn with_options(mut parameters: Vec<(String, String)>, words: &str) -> Vec<(String, String)> {
    if !words.is_empty() {
        // Of several, the server takes the last one.
        match parameters.iter_mut().rfind(|(name, _)| name == "options") {
            Some((_, own)) => *own = format!("{words} {own}"),
            None => parameters.push(("options".to_owned(), words.to_owned())),
        }
    }
    parameters
}

/// Returns the connection string with this address. `None` if it cannot be changed: it is invalid, or it lists
/// several hosts, with which the standby finds the primary by itself.
pub fn with_address(conninfo: &str, host: &str, port: u16) -> Option<String> {
    if let Some((scheme, rest)) = conninfo.split_once("://") {
        return uri_with_address(scheme, rest, host, port);
    }
    let mut settings = parse(conninfo)?;
    if settings.iter().any(|(key, value)| key.starts_with("host") && value.contains(',')) {
        return None;
    }
    settings.retain(|(key, _)| !["host", "hostaddr", "port"].contains(&key.as_str()));
    let address = [("host".to_owned(), host.to_owned()), ("port".to_owned(), port.to_string())];
    Some(text(address.into_iter().chain(settings)))
}

/// As `with_address`, with the application name of another standby.
pub fn of_other_standby(conninfo: &str, name: &str, host: &str, port: u16) -> Option<String> {
    with_name(&with_address(conninfo, host, port)?, name)
}

/// Returns the `application_name` in a connection string.
pub fn application_name(conninfo: &str) -> Option<String> {
    options(conninfo)?.remove("application_name").filter(|name| !name.is_empty())
}

/// Returns the connection string with this `application_name`, or without one if that is empty. `None` if it is invalid.
pub fn with_name(conninfo: &str, name: &str) -> Option<String> {
    let name = (!name.is_empty()).then_some(name);
    if conninfo.contains("://") {
        let (start, query) = conninfo.split_once('?').unwrap_or((conninfo, ""));
        let encode = |name| percent_encoding::utf8_percent_encode(name, percent_encoding::NON_ALPHANUMERIC);
        let name = name.map(|name| format!("application_name={}", encode(name)));
        let others = query.split('&').filter(|it| !it.is_empty() && !it.starts_with("application_name="));
        return Some(format!("{start}?{}", others.chain(name.as_deref()).collect::<Vec<_>>().join("&")));
    }
    let mut settings = parse(conninfo)?;
    settings.retain(|(key, _)| key != "application_name");
    Some(text(settings.into_iter().chain(name.map(|name| ("application_name".to_owned(), name.to_owned())))))
}

fn uri_with_address(scheme: &str, rest: &str, host: &str, port: u16) -> Option<String> {
    let (user, hosts, end) = split_uri(rest);
    let is_address =
        |setting: &str| ["host=", "hostaddr=", "port="].iter().any(|key| setting.starts_with(key));
    if hosts.contains(',') || end.split(['?', '&']).any(is_address) {
        return None;
    }
    let host = if host.starts_with('/') {
        host.replace('/', "%2F")
    } else if host.contains(':') {
        format!("[{host}]")
    } else {
        host.to_owned()
    };
    let at = if user.is_empty() { "" } else { "@" };
    Some(format!("{scheme}://{user}{at}{host}:{port}{end}"))
}

/// Parses `key = 'value'` settings as libpq does.
fn parse(conninfo: &str) -> Option<Vec<(String, String)>> {
    let mut settings = Vec::new();
    let mut rest = conninfo.trim_start();
    while !rest.is_empty() {
        let (key, after) = rest.split_once('=')?;
        let after = after.trim_start();
        let is_quoted = after.starts_with('\'');
        let mut letters = after.char_indices().skip(usize::from(is_quoted));
        let mut value = String::new();
        let mut end = None;
        while let Some((at, letter)) = letters.next() {
            match letter {
                '\\' => value.extend(letters.next().map(|(_, letter)| letter)),
                '\'' if is_quoted => {
                    end = Some(at + 1);
                    break;
                }
                letter if !is_quoted && letter.is_whitespace() => {
                    end = Some(at);
                    break;
                }
                letter => value.push(letter),
            }
        }
        let end = end.or((!is_quoted).then_some(after.len()))?;
        settings.push((key.trim().to_owned(), value));
        rest = after.get(end..)?.trim_start();
    }
    Some(settings)
}

/// Returns the connection string with these settings.
pub fn text(settings: impl Iterator<Item = (String, String)>) -> String {
    let setting = |(key, value): (String, String)| {
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_./:@%+".contains(letter);
        if !value.is_empty() && value.chars().all(is_plain) {
            format!("{key}={value}")
        } else {
            format!("{key}='{}'", value.replace('\\', "\\\\").replace('\'', "\\'"))
        }
    };
    settings.map(setting).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_host_and_port_are_replaced() {
        for (old, new) in [
            ("", Some("host=db2 port=5433")),
            ("host=db1 port=5432 user=repl", Some("host=db2 port=5433 user=repl")),
            (
                "user = repl  password='it\\'s \\\\ 1' hostaddr=10.0.0.1 application_name=node2",
                Some("host=db2 port=5433 user=repl password='it\\'s \\\\ 1' application_name=node2"),
            ),
            (
                "passfile='/var/lib/pg pass' options=''",
                Some("host=db2 port=5433 passfile='/var/lib/pg pass' options=''"),
            ),
            ("host=a,b port=5432 target_session_attrs=read-write", None),
            ("user='repl", None),
            ("user", None),
            (
                "postgresql://repl:p%40ss@db1:5432/x?sslmode=require",
                Some("postgresql://repl:p%40ss@db2:5433/x?sslmode=require"),
            ),
            ("postgres://db1", Some("postgres://db2:5433")),
            ("postgres://a,b/", None),
            ("postgres:///?host=a", None),
        ] {
            assert_eq!(with_address(old, "db2", 5433).as_deref(), new, "{old}");
        }
        assert_eq!(with_address("postgres://a", "::1", 1).as_deref(), Some("postgres://[::1]:1"));
        assert_eq!(with_address("postgres://a", "/tmp", 1).as_deref(), Some("postgres://%2Ftmp:1"));
    }

    #[test]
    fn source_has_address_name_and_fence() {
        let fenced = format!("{}host=db1 application_name=a", Fence::Receiver.prefix());
        for (conninfo, cluster_name, address, name, fence) in [
            ("", "", None, "walreceiver", None),
            ("host=a,b", "15/main", None, "15/main", None),
            (&fenced, "15/main", Some(("db1", 5432)), "a", Some(Fence::Receiver)),
            ("postgres://u:p@[::1]:7/x?application_name=a%20b", "", Some(("::1", 7)), "a b", None),
        ] {
            let address = address.map(|(host, port)| ServerAddress::new(host, port));
            assert_eq!(
                Source::parse(conninfo, cluster_name),
                Source { address, name: name.to_owned(), fence }
            );
        }
    }

    #[test]
    fn old_primary_gets_its_own_application_name() {
        let standby = "host=db1 port=5432 user=repl application_name=server1";
        let named = |name| of_other_standby(standby, name, "db2", 5433);
        assert_eq!(
            named("server0").as_deref(),
            Some("host=db2 port=5433 user=repl application_name=server0")
        );
        assert_eq!(named("").as_deref(), Some("host=db2 port=5433 user=repl"));
    }
}
