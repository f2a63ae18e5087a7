//! Address of a server on the command line.

use std::fmt;
use std::str::FromStr;

use base::net::{join_port, split_port};

/// PostgreSQL's port, for an address without one.
pub(super) const DEFAULT_PORT: u16 = 5432;

/// Host name, IP address or socket directory, and port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Address {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Address {
    /// True if the host is an IP address.
    pub(super) fn is_numeric(&self) -> bool {
        self.host.parse::<std::net::IpAddr>().is_ok()
    }
}

impl FromStr for Address {
    type Err = String;

    /// Parses `HOST`, `HOST:PORT`, `[IPV6]:PORT` or a bare IPv6 address.
    fn from_str(text: &str) -> Result<Address, String> {
        let (host, port) = split_port(text);
        let port = match port.map_or(Ok(DEFAULT_PORT), str::parse) {
            Ok(port @ 1..) => port,
            _ => return Err(format!("invalid port \"{}\" in \"{text}\"", port.unwrap_or_default())),
        };
        // Such a name could not be written to the configuration file.
        if host.is_empty() || host.contains(|letter: char| "'\\".contains(letter) || letter.is_control()) {
            return Err(format!("invalid host name \"{}\"", host.escape_debug()));
        }
        Ok(Address { host: host.to_owned(), port })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join_port(&self.host, self.port))
    }
}

#[test]
fn addresses_are_parsed() {
    for (text, host, port) in [
        ("db1", "db1", 5432),
        ("db1:5433", "db1", 5433),
        ("::1", "::1", 5432),
        ("[::1]", "::1", 5432),
        ("[::1]:5433", "::1", 5433),
        ("/run/postgresql:5433", "/run/postgresql", 5433),
    ] {
        let address: Address = text.parse().unwrap();
        assert_eq!((address.host.as_str(), address.port), (host, port), "{text}");
        assert_eq!(address.to_string().parse(), Ok(address));
    }
    for (wrong, why) in [
        ("", "invalid host name"),
        (":5432", "invalid host name"),
        ("db1:", "invalid port"),
        ("db1:0", "invalid port"),
        ("db1:99999", "invalid port"),
        ("db1:x", "invalid port"),
        ("it's", "invalid host name"),
        ("a\nb", "invalid host name"),
        ("[::1]x", "invalid port"),
    ] {
        let error = wrong.parse::<Address>().unwrap_err();
        assert!(error.contains(why), "{wrong:?}: {error}");
    }
}
