//! Addresses in `backend_discovery_addresses`.

use base::net;

/// An HTTP server, and the path after its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    /// Scheme, host and port, without a slash at the end.
    pub base: String,
    /// Path without slashes at both ends; may be empty.
    pub path: String,
}

impl Url {
    /// Parses a URL. The scheme (http) and the port may be missing.
    pub fn parse(text: &str, default_port: u16) -> Url {
        let (scheme, rest) = text.trim().split_once("://").unwrap_or(("http", text.trim()));
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (host, port) = split_port(authority, default_port);
        Url {
            base: format!("{scheme}://{}", net::join_port(host, port)),
            path: path.trim_matches('/').to_owned(),
        }
    }
}

/// Splits `host:port`. An invalid port counts as 0, which no server has.
pub fn split_port(text: &str, default_port: u16) -> (&str, u16) {
    let (host, port) = net::split_port(text.trim());
    (host, port.map_or(default_port, |port| port.parse().unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_completed() {
        for (text, base, path) in [
            ("db1", "http://db1:8008", ""),
            (" https://db1:443/ ", "https://db1:443", ""),
            ("e1:2379/service/demo/", "http://e1:2379", "service/demo"),
            ("http://[::1]:1", "http://[::1]:1", ""),
        ] {
            assert_eq!(Url::parse(text, 8008), Url { base: base.to_owned(), path: path.to_owned() });
        }
    }

    #[test]
    fn ports_are_split_from_hosts() {
        for (text, expected) in [
            ("db1", ("db1", 5432)),
            ("db1:5433", ("db1", 5433)),
            ("::1", ("::1", 5432)),
            ("[::1]:9", ("::1", 9)),
            ("db1:x", ("db1", 0)),
        ] {
            assert_eq!(split_port(text, 5432), expected);
        }
    }
}
