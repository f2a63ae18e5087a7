//! Connection URLs and connection strings of libpq, completed by its environment variables.
//!
//! No error repeats a part of a URL: in a malformed one, any part may belong to the password.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use zeroize::Zeroizing;

use super::address::{Address, DEFAULT_PORT};
use super::servers::SOCKET_DIRECTORIES;
use auth::pgclient::conninfo;
use base::net::join_port;

/// Parameters that are used, with their variables.
const USED: [(&str, &str); 16] = [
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
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("options", "PGOPTIONS"),
];

/// Parameters that select a server or protect the connection, with their variables, and the values that ask for what pgbalancer
/// does anyway. It would be unsafe to ignore another value.
const UNSUPPORTED: [(&str, &str, &[&str]); 12] = [
    ("service", "PGSERVICE", &[]),
    ("hostaddr", "PGHOSTADDR", &[]),
    ("sslcrl", "PGSSLCRL", &[]),
    ("sslcrldir", "PGSSLCRLDIR", &[]),
    ("requirepeer", "PGREQUIREPEER", &[]),
    ("requiressl", "PGREQUIRESSL", &["0"]),
    ("gssencmode", "PGGSSENCMODE", &["disable", "prefer"]),
    ("gssdelegation", "PGGSSDELEGATION", &["0"]),
    ("krbsrvname", "PGKRBSRVNAME", &["postgres"]),
    ("sslcertmode", "PGSSLCERTMODE", &["allow"]),
    ("sslsni", "PGSSLSNI", &["1"]),
    ("sslcompression", "PGSSLCOMPRESSION", &["0"]),
];

/// Parameters of libpq and of common frameworks that concern the sessions of an application. They are copied to its new URL.
const FOR_CLIENTS: &str = "application_name fallback_application_name client_encoding connect_timeout keepalives keepalives_idle \
    keepalives_interval keepalives_count tcp_user_timeout target_session_attrs min_protocol_version max_protocol_version \
    schema currentSchema search_path pgbouncer connection_limit pool pool_timeout encoding";

const FORM: &str = "Write postgres://USER:PASSWORD@HOST:PORT/DATABASE as an argument of its own. Inside these parts, \
    write @ as %40, / as %2F, ? as %3F, & as %26, % as %25 and a space as %20.";

/// A URL or connection string as the user has written it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Url(Zeroizing<String>);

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
    pub(crate) fn split(text: &str) -> Vec<Url> {
        if text.contains("://") {
            text.split_whitespace().map(Url::new).collect()
        } else {
            vec![Url::new(text)]
        }
    }

    /// Returns a command-line argument as a `Url` if it looks like a URL or connection string, even a malformed one.
    pub(crate) fn recognize(word: &str) -> Option<Url> {
        let has_key =
            word.split_once('=').is_some_and(|(key, _)| USED.iter().any(|(used, _)| *used == key.trim()));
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
            let is_verified = found.get("sslmode").is_some_and(|mode| mode.starts_with("verify"));
            let (key, value) = match (key.as_str(), value.as_str()) {
                _ if value.contains('\0') => return Err(format!("it contains %00\n{FORM}")),
                ("ssl", "true") if is_verified => continue,
                ("ssl", "true") if self.0.starts_with("jdbc:") => ("sslmode", "verify-full"),
                ("ssl", "true") | ("requiressl", "1") => ("sslmode", "require"),
                ("ApplicationName", name) => ("application_name", name),
                // pgbalancer uses all hosts.
                ("load_balance_hosts", _) => continue,
                pair => pair,
            };
            let mut known = variables().map(|(name, _)| name).chain(FOR_CLIENTS.split(' '));
            let Some(name) = known.find(|name| *name == key) else {
                let names = USED.map(|(name, _)| name).join(", ");
                return Err(format!("it has an unknown parameter\nRemove all except {names}."));
            };
            match value {
                "" => found.remove(name),
                value => found.insert(name, Zeroizing::new(value.to_owned())),
            };
        }
        Ok(found)
    }
}

/// Returns the parameters that have an environment variable, each with the variable's name.
fn variables() -> impl Iterator<Item = (&'static str, &'static str)> {
    USED.into_iter().chain(UNSUPPORTED.map(|(name, variable, _)| (name, variable)))
}

/// Returns the parameters of a URL without its scheme.
fn url_pairs(rest: &str) -> Option<Vec<(String, String)>> {
    let (login, hosts, end) = conninfo::split_uri(rest);
    // In `user:pass/word@host`, libpq takes parts of the password for the port and the database. Our messages would show them.
    let has_password = if login.is_empty() { hosts } else { login }.contains(':');
    let has_cut_password = has_password && end.split('?').next().is_some_and(|path| path.contains('@'));
    if has_cut_password {
        return None;
    }
    conninfo::uri_settings(rest)
}

/// Splits `options` into the words by which a provider finds the server, such as `endpoint=ep-1`, and the switches for PostgreSQL.
fn split_options(options: &str) -> [String; 2] {
    let mut of_provider = Vec::new();
    let mut switches = Vec::<&str>::new();
    for word in options.split(' ') {
        // The value of a switch may be a word of its own, and a backslash escapes a space.
        let last = switches.iter().rfind(|it| !it.is_empty());
        let is_value = last.is_some_and(|it| (it.len() == 2 && it.starts_with('-')) || it.ends_with('\\'));
        if !is_value && !word.starts_with('-') && word.contains(['=', ':']) {
            of_provider.push(word);
        } else {
            switches.push(word);
        }
    }
    [of_provider.join(" "), switches.join(" ").trim_start().to_owned()]
}

/// The servers of all URLs, and their common parameters.
pub(super) struct Connection {
    pub(super) addresses: Vec<Address>,
    /// For each address, the provider's part of `options`, such as `endpoint=ep-1`.
    pub(super) endpoints: BTreeMap<Address, String>,
    /// The parameters of the URLs that belong to clients.
    pub(super) for_clients: Vec<(String, String)>,
    parameters: Parameters,
}

impl Connection {
    /// Parses any number of URLs. `variable` reads the environment.
    pub(super) fn new(urls: &[Url], variable: impl Fn(&str) -> Option<String>) -> Result<Connection, String> {
        let read =
            |(name, key)| Some((name, Zeroizing::new(variable(key).filter(|value| !value.is_empty())?)));
        let mut parameters: Parameters = variables().filter_map(read).collect();
        let mut addresses = Vec::new();
        let mut endpoints = BTreeMap::new();
        let mut common = Parameters::new();
        for (url, number) in urls.iter().zip(1..) {
            let failed = |reason: String| format!("could not use URL {number}: {reason}");
            let mut own = url.parse().map_err(failed)?;
            let has_options = own.contains_key("options");
            let [hosts, ports, options] = ["host", "port", "options"]
                .map(|name| own.remove(name).or_else(|| parameters.get(name).cloned()).unwrap_or_default());
            let [endpoint, switches] = split_options(&options);
            if has_options && !switches.is_empty() {
                own.insert("options", switches.into());
            }
            let invalid = || failed(format!("its host or port is invalid\n{FORM}"));
            for address in parse_addresses(&hosts, &ports).ok_or_else(invalid)? {
                if endpoints.insert(address.clone(), endpoint.clone()).is_some_and(|it| it != endpoint) {
                    return Err(failed("an earlier one has its address, but other options\nName each server by its own host.".to_owned()));
                }
                addresses.push(address);
            }
            for (name, value) in own {
                if common.insert(name, value.clone()).is_some_and(|earlier| earlier != value) {
                    return Err(failed(format!(
                        "its {name} differs from that of an earlier one\nAll servers share it: write it only once."
                    )));
                }
            }
        }
        let is_for_clients = |name: &str| name == "options" || FOR_CLIENTS.split(' ').any(|it| it == name);
        let for_clients = common.iter().filter(|(name, _)| is_for_clients(name));
        let for_clients = for_clients.map(|(name, value)| (name.to_string(), value.to_string())).collect();
        parameters.extend(common);
        for (name, key, harmless) in UNSUPPORTED {
            if parameters.get(name).is_some_and(|value| !harmless.contains(&value.as_str())) {
                return Err(format!("{name} is not supported\nRemove it from the URL, and unset {key}."));
            }
        }
        Ok(Connection { addresses, endpoints, for_clients, parameters })
    }

    /// Returns the value of a parameter from the URLs, or else from its environment variable.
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
            (&["postgres://a:p%2F:@x@h:1/d?sslmode=disable&ssl=true&schema=s"], "h:1 a p/:@x d require"),
            (
                &["postgres://h/d?user=ann@example.com&sslmode=verify-ca&ssl=true"],
                "h:7 ann@example.com - d verify-ca",
            ),
            (&["postgres://h?user=ann@example.com&sslsni=1"], "h:7 ann@example.com - - -"),
            (&["postgres://a:p?w@h/d"], "h:7 a p?w d -"),
            (&["postgres://a@h/d@x"], "h:7 a - d@x -"),
            (&["postgresql+asyncpg://[::1]:1,b/d"], "[::1]:1 b:5432 me - d -"),
            (&["jdbc:postgresql://%2Ftmp/d?user=a&ssl=true"], "/tmp:7 a - d verify-full"),
            (&["postgres://a:p@h/d", "postgres://a@s:2", "host=t,u port=3"], "h:7 s:2 t:3 u:3 a p d -"),
        ] {
            assert_eq!(read(urls).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn options_of_providers_are_told_from_switches() {
        for (options, expected) in [
            ("endpoint=ep-1", ["endpoint=ep-1", ""]),
            ("-c a=1 endpoint=ep-1 --b=2", ["endpoint=ep-1", "-c a=1 --b=2"]),
            ("-ca=1\\ b=2 -c  c=3", ["", "-ca=1\\ b=2 -c  c=3"]),
        ] {
            assert_eq!(split_options(options), expected);
        }
    }

    #[test]
    fn errors_contain_no_part_of_a_url() {
        for urls in [
            &["mysql://a:secret@h"][..],
            &["--url=postgres://a:secret@h"],
            &["postgres://a:1/secret@h"],
            &["postgres://a:p@secret/word@h"],
            &["postgres://a:secret"],
            &["postgres://a:secret:1/d"],
            &["postgres://a:secret%00@h"],
            &["postgres://h?password=a&secret=b"],
            &["postgres://h?sslcrl=secret"],
            &["postgres://h?gssencmode=require&password=secret"],
            &["password='secret"],
            &["postgres://a:secret@h", "postgres://a:secret2@s"],
        ] {
            assert!(read(urls).is_err_and(|text| !text.contains("secret")), "{urls:?}");
        }
    }
}
