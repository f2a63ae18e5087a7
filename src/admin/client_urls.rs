//! The URLs with which applications reach pgbalancer, for the start from a URL and for the dashboard.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::Context;
use base::net::join_port;
use base::report::report;
use base::sys::host::{is_own_address, is_wildcard};
use state::config::Config;
use state::shm::EventKind;

/// Characters that are encoded in a part of a URL.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-').remove(b'.');

/// Parameters of libpq that pgjdbc has with another name.
const JDBC_NAMES: [(&str, &str); 2] =
    [("application_name", "ApplicationName"), ("connect_timeout", "connectTimeout")];

report! {
    /// How clients connect.
    #[derive(Debug)]
    pub struct ClientUrls {
        /// The forms. `USER` and `DATABASE` are placeholders, and so is `HOST` if pgbalancer listens on all addresses.
        urls: Vec<ClientUrl>,
    }

    /// URL for some drivers, without a password.
    #[derive(Debug)]
    pub struct ClientUrl {
        /// Names of the drivers.
        drivers: &'static str,
        /// The URL.
        url: String,
    }
}

/// The parts of a URL that the configuration does not have.
pub struct ClientLogin<'a> {
    /// Used if pgbalancer listens on all addresses.
    pub host: &'a str,
    pub user: &'a str,
    pub database: &'a str,
    /// Further parameters, with the names of libpq.
    pub parameters: &'a [(String, String)],
}

/// Returns the forms with placeholders. They never name an address that was skipped at the start.
pub fn client_url_forms(context: &Context<'_>) -> ClientUrls {
    let login = ClientLogin { host: "HOST", user: "USER", database: "DATABASE", parameters: &[] };
    let mut config = context.config.clone();
    for incident in context.segment.events.open_incidents() {
        if incident.kind == EventKind::NotListening {
            let skipped = incident.incident.subject;
            config.listen_addresses.retain(|name| join_port(name, context.config.port) != skipped.as_str());
        }
    }
    ClientUrls { urls: client_urls(&config, &login) }
}

/// Returns the URL for each kind of driver; none without a TCP port. If other hosts can connect, it works from those.
pub fn client_urls(config: &Config, login: &ClientLogin<'_>) -> Vec<ClientUrl> {
    let Some(address) = config.listen_addresses.iter().min_by_key(|it| is_own_address(it)) else {
        return Vec::new();
    };
    let encode = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
    let server = join_port(if is_wildcard(address) { login.host } else { address }, config.port);
    let user = encode(login.user);
    let database = encode(login.database);
    let uses_tls = config.offers_tls() && !is_own_address(address);
    let query = |first: Option<String>, sslmode: &str, renamed: &[(&str, &str)]| {
        let given = login.parameters.iter().map(|(name, value)| {
            let name =
                renamed.iter().find(|(of_libpq, _)| of_libpq == name).map_or(name.as_str(), |(_, own)| own);
            format!("{name}={}", encode(value))
        });
        let all: Vec<String> =
            first.into_iter().chain(uses_tls.then(|| format!("sslmode={sslmode}"))).chain(given).collect();
        if all.is_empty() { String::new() } else { format!("?{}", all.join("&")) }
    };
    let url = |sslmode| format!("postgres://{user}@{server}/{database}{}", query(None, sslmode, &[]));
    let jdbc = query(Some(format!("user={user}")), "require", &JDBC_NAMES);
    let mut forms = if uses_tls {
        // For node-postgres, `require` verifies the certificate, which fails for a self-signed one.
        vec![("libpq, pgx", url("require")), ("node-postgres", url("no-verify"))]
    } else {
        vec![("libpq, pgx, node-postgres", url(""))]
    };
    forms.push(("pgjdbc", format!("jdbc:postgresql://{server}/{database}{jdbc}")));
    forms.into_iter().map(|(drivers, url)| ClientUrl { drivers, url }).collect()
}
