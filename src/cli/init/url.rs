//! Connection URLs and connection strings of libpq, completed by its environment variables.
//!
//! No error repeats a part of a URL: in a malformed one, any part may belong to the password.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use zeroize::Zeroizing;

use super::address::{Address, DEFAULT_PORT};
use super::servers::SOCKET_DIRECTORIES;
use crate::net::{join_port, split_port};
use crate::pgclient::conninfo;

/// Parameters that are used, with their variables.
const USED: [(&str, &str); 12] = [
    ("host", "PGHOST"),
    ("port", "PGPORT"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("passfile", "PGPASSFILE"),
    ("dbname", "PGDATABASE"),
    ("sslmode", "PGSSLMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("require_auth", "PGREQUIREAUTH"),
    ("channel_binding", "PGCHANNELBINDING"),
];

/// Parameters that would select or reject a server, with their variables. It would be unsafe to ignore them.
const UNSUPPORTED: [(&str, &str); 5] = [
    ("service", "PGSERVICE"),
    ("hostaddr", "PGHOSTADDR"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcrldir", "PGSSLCRLDIR"),
    ("requirepeer", "PGREQUIREPEER"),
];

/// Parameters of libpq and of common frameworks that concern only the sessions of an application.
const IGNORED: &str = "application_name fallback_application_name options client_encoding connect_timeout keepalives \
    keepalives_idle keepalives_interval keepalives_count tcp_user_timeout target_session_attrs load_balance_hosts \
    sslnegotiation sslsni sslcompression schema currentSchema search_path pgbouncer connection_limit pool pool_timeout encoding";

const FORM: &str = "Write postgres://USER:PASSWORD@HOST:PORT/DATABASE as an argument of its own. Inside these parts, \
    write @ as %40, / as %2F, ? as %3F, & as %26, % as %25 and a space as %20.";

/// A URL or connection string as the user has written it.
#[derive(Clone, PartialEq, Eq)]
pub(in crate::cli) struct Url(Zeroizing<String>);

impl fmt::Debug for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Url")
    }
}

type Parameters = BTreeMap<&'static str, Zeroizing<String>>;

impl Url {
    pub(super) fn new(text: &str) -> Url {
        Url(Zeroizing::new(text.to_owned()))
    }

    /// Returns the URLs in the value of a variable, or its one connection string.
    pub(in crate::cli) fn split(text: &str) -> Vec<Url> {
        match text.contains("://") {
            true => text.split_whitespace().map(Url::new).collect(),
            false => vec![Url::new(text)],
        }
    }

    /// Returns a word of the command line if it is meant as a URL or connection string, even as a wrong one.
    pub(in crate::cli) fn recognize(word: &str) -> Option<Url> {
        let has_key = word.split_once('=').is_some_and(|(key, _)| USED.iter().any(|it| it.0 == key.trim()));
        (has_key || word.contains("://")).then(|| Url::new(word))
    }

    fn parse(&self) -> Result<Parameters, String> {
        let pairs = match self.0.split_once("://") {
            // Frameworks add the name of their driver, as in postgresql+asyncpg.
            Some((scheme, rest)) => match scheme.trim_start_matches("jdbc:").split('+').next() {
                Some("postgres" | "postgresql") => url_pairs(rest),
                _ => None,
            },
            None => conninfo::settings(&self.0),
        };
        let mut found = Parameters::new();
        for (key, value) in pairs.ok_or_else(|| format!("it is malformed\n{FORM}"))? {
            let (key, value) = match (key.as_str(), value.as_str()) {
                (_, "") | ("gssencmode", "disable" | "prefer") => continue,
                ("ssl", "true") if found.contains_key("sslmode") => continue,
                ("ssl", "true") => ("sslmode", "require"),
                _ if value.contains('\0') => return Err(format!("it contains %00\n{FORM}")),
                pair => pair,
            };
            if let Some((name, _)) = USED.iter().chain(&UNSUPPORTED).find(|(name, _)| *name == key) {
                found.insert(name, Zeroizing::new(value.to_owned()));
            } else if !IGNORED.split(' ').any(|name| name == key) {
                let names = USED.map(|(name, _)| name).join(", ");
                return Err(format!("it has an unknown parameter\nRemove all except {names}."));
            }
        }
        Ok(found)
    }
}

/// Returns the parameters of a URL without its scheme.
fn url_pairs(rest: &str) -> Option<Vec<(String, String)>> {
    let (login, hosts, end) = conninfo::split_uri(rest);
    // A / or ? in the password has ended the host too early.
    if end.contains('@') {
        return None;
    }
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (path, query) = end.split_once('?').unwrap_or((end, ""));
    let (hosts, ports): (Vec<&str>, Vec<&str>) =
        hosts.split(',').map(split_port).map(|(host, port)| (host, port.unwrap_or_default())).unzip();
    let (hosts, ports, database) = (hosts.join(","), ports.join(","), path.strip_prefix('/').unwrap_or(path));
    let parts =
        [("user", user), ("password", password), ("host", &hosts), ("port", &ports), ("dbname", database)];
    let parameters = query.split('&').filter(|it| !it.is_empty()).map(|it| it.split_once('='));
    let decode = |(key, value): (&str, &str)| {
        Some((key.to_owned(), percent_encoding::percent_decode_str(value).decode_utf8().ok()?.into_owned()))
    };
    parts.map(Some).into_iter().chain(parameters).map(|pair| decode(pair?)).collect()
}

/// The servers of all URLs, and their common parameters.
pub(super) struct Connection {
    pub(super) addresses: Vec<Address>,
    parameters: Parameters,
}

impl Connection {
    /// Parses any number of URLs. `variable` reads the environment.
    pub(super) fn new(urls: &[Url], variable: impl Fn(&str) -> Option<String>) -> Result<Connection, String> {
        let read = |(name, key): &(&'static str, &str)| {
            Some((*name, Zeroizing::new(variable(key).filter(|value| !value.is_empty())?)))
        };
        let mut parameters: Parameters = USED.iter().chain(&UNSUPPORTED).filter_map(read).collect();
        let (mut addresses, mut common) = (Vec::new(), Parameters::new());
        for (url, number) in urls.iter().zip(1..) {
            let failed = |reason: String| format!("could not use URL {number}: {reason}");
            let mut own = url.parse().map_err(failed)?;
            let [hosts, ports] = ["host", "port"]
                .map(|name| own.remove(name).or_else(|| parameters.get(name).cloned()).unwrap_or_default());
            let invalid = || failed(format!("its host or port is invalid\n{FORM}"));
            addresses.extend(parse_addresses(&hosts, &ports).ok_or_else(invalid)?);
            for (name, value) in own {
                if common.insert(name, value.clone()).is_some_and(|earlier| earlier != value) {
                    return Err(failed(format!(
                        "its {name} differs from that of an earlier one\nAll servers share it: write it only once."
                    )));
                }
            }
        }
        parameters.extend(common);
        match UNSUPPORTED.iter().find(|(name, _)| parameters.contains_key(name)) {
            Some((name, key)) => {
                Err(format!("{name} is not supported\nRemove it from the URL, and unset {key}."))
            }
            None => Ok(Connection { addresses, parameters }),
        }
    }

    /// Returns a parameter of the URLs, or else its variable.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(|value| value.as_str())
    }
}

/// Combines two comma-separated lists. A single port counts for all hosts.
fn parse_addresses(hosts: &str, ports: &str) -> Option<Vec<Address>> {
    if ports.contains(',') && ports.split(',').count() != hosts.split(',').count() {
        return None;
    }
    let address = |(host, port): (&str, &str)| {
        let port = if port.is_empty() { DEFAULT_PORT } else { port.parse().ok()? };
        let has_socket = |directory: &&str| Path::new(&format!("{directory}/.s.PGSQL.{port}")).exists();
        let host = match host {
            "" => SOCKET_DIRECTORIES.into_iter().find(has_socket).unwrap_or("localhost"),
            // Without the @, user and password would count as a host.
            _ if host.contains(':') && host.parse::<std::net::Ipv6Addr>().is_err() => return None,
            _ => host,
        };
        join_port(host, port).parse().ok()
    };
    hosts.split(',').zip(ports.split(',').cycle()).map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(urls: &[&str]) -> Result<String, String> {
        let variables = BTreeMap::from([("PGHOST", "env"), ("PGPORT", "7"), ("PGUSER", "me")]);
        let urls: Vec<Url> = urls.iter().map(|url| Url::recognize(url).unwrap()).collect();
        let found = Connection::new(&urls, |name| variables.get(name).map(|it| it.to_string()))?;
        let values =
            ["user", "password", "dbname", "sslmode"].map(|name| found.get(name).unwrap_or("-").to_owned());
        Ok(found.addresses.iter().map(Address::to_string).chain(values).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn urls_override_variables() {
        for (urls, expected) in [
            (&["postgres://"][..], "env:7 me - - -"),
            (&["postgres://a:p%2F:@x@h:1/d?sslmode=disable&ssl=true&schema=s"], "h:1 a p/:@x d disable"),
            (&["postgresql+asyncpg://[::1]:1,b/d"], "[::1]:1 b:5432 me - d -"),
            (&["jdbc:postgresql://%2Ftmp/d?user=a&ssl=true"], "/tmp:7 a - d require"),
            (&["postgres://a:p@h/d", "postgres://a@s:2", "host=t,u port=3"], "h:7 s:2 t:3 u:3 a p d -"),
        ] {
            assert_eq!(read(urls).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn errors_contain_no_part_of_a_url() {
        for urls in [
            &["mysql://a:secret@h"][..],
            &["--url=postgres://a:secret@h"],
            &["postgres://a:1/secret@h"],
            &["postgres://a:secret"],
            &["postgres://a:secret:1/d"],
            &["postgres://a:secret%00@h"],
            &["postgres://h?password=a&secret=b"],
            &["postgres://h?sslcrl=secret"],
            &["password='secret"],
            &["postgres://a:secret@h", "postgres://a:secret2@s"],
        ] {
            assert!(read(urls).is_err_and(|text| !text.contains("secret")), "{urls:?}");
        }
    }
}
