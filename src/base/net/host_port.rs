//! A host and a port, as a type and as a text.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

/// Where a server listens, as it is configured or reported. Files and messages hold it as `["host", port]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(String, u16)", into = "(String, u16)")]
pub struct ServerAddress {
    /// Host name, IP address, or directory of a Unix-domain socket.
    pub host: String,
    pub port: u16,
}

impl ServerAddress {
    pub fn new(host: impl Into<String>, port: u16) -> ServerAddress {
        ServerAddress { host: host.into(), port }
    }
}

impl From<(String, u16)> for ServerAddress {
    fn from((host, port): (String, u16)) -> ServerAddress {
        ServerAddress { host, port }
    }
}

impl From<ServerAddress> for (String, u16) {
    fn from(address: ServerAddress) -> (String, u16) {
        (address.host, address.port)
    }
}

/// Splits `host`, `host:port`, `[IPv6]:port` or an IPv6 address. Neither part is checked.
pub fn split_port(text: &str) -> (&str, Option<&str>) {
    match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, "")) => (host, None),
        Some((host, behind)) => (host, Some(behind.strip_prefix(':').unwrap_or(behind))),
        // An IPv6 address without brackets has no port.
        None if text.matches(':').count() > 1 => (text, None),
        None => text.split_once(':').map_or((text, None), |(host, port)| (host, Some(port))),
    }
}

/// Returns `host:port`, with an IPv6 address in brackets.
pub fn join_port(host: &str, port: impl Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_stored_as_a_pair() {
        let address: ServerAddress = serde_json::from_str(r#"["db1",5433]"#).unwrap();
        assert_eq!(address, ServerAddress::new("db1", 5433));
        assert_eq!(serde_json::to_string(&address).unwrap(), r#"["db1",5433]"#);
    }

    #[test]
    fn ports_are_split_from_hosts() {
        for (text, expected) in [
            ("db1", ("db1", None)),
            ("db1:5433", ("db1", Some("5433"))),
            ("::1", ("::1", None)),
            ("[::1]", ("::1", None)),
            ("[::1]:9", ("::1", Some("9"))),
            ("[::1]x", ("::1", Some("x"))),
        ] {
            assert_eq!(split_port(text), expected);
        }
        assert_eq!((join_port("db1", 1), join_port("::1", 2)), ("db1:1".to_owned(), "[::1]:2".to_owned()));
    }
}
