//! Address of the REST API: host and port, or a Unix socket.

use std::fmt;
use std::net::Ipv6Addr;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::PathBuf;

use base::net::join_port;
use base::sys::host::{is_below_public_directory, is_own_address, leads_to_this_host};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ApiAddress {
    /// Host name or IP address, and port.
    Tcp(String, u16),
    /// Path of the Unix socket.
    Unix(PathBuf),
}

impl ApiAddress {
    /// Parses the value of `--host`; the error says what is wrong with it.
    pub(super) fn new(host: &str, port: u16) -> Result<ApiAddress, String> {
        if let Some(path) = host.strip_prefix("unix:") {
            return match path {
                "" => Err("missing path after \"unix:\": use unix:/path/of/the/socket".to_owned()),
                path => Ok(ApiAddress::Unix(path.into())),
            };
        }
        let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
        let named = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        let is_name = !host.is_empty() && host.len() < 256 && host.chars().all(named);
        if is_name || bare.parse::<Ipv6Addr>().is_ok() {
            Ok(ApiAddress::Tcp(bare.to_owned(), port))
        } else {
            Err(format!("invalid host \"{host}\": use a name, an address, or unix:/path/of/the/socket"))
        }
    }

    /// Returns the socket that this server has named, if the user of this process is an operator there.
    pub(super) fn owned_socket(&self, named: &str) -> Option<PathBuf> {
        let ApiAddress::Tcp(host, port) = self else { return None };
        // Behind a forwarded port, the path may belong to another instance on this host.
        let path = Some(PathBuf::from(named))
            .filter(|path| is_own_address(host) && path.ends_with(format!(".s.PGREST.{port}")))?;
        let socket = path.symlink_metadata().ok()?;
        let user = nix::unistd::geteuid();
        (socket.file_type().is_socket() && (user.is_root() || user.as_raw() == socket.uid())).then_some(path)
    }

    /// True if another user of this host than root could listen there while pgbalancer does not.
    pub(super) fn is_open_to_local_users(&self) -> bool {
        const FIRST_FREE_PORT: u16 = 1024;
        match self {
            ApiAddress::Tcp(host, port) => *port >= FIRST_FREE_PORT && leads_to_this_host(host),
            ApiAddress::Unix(path) => {
                let is_trusted = |uid| uid == 0 || uid == nix::unistd::geteuid().as_raw();
                !path.symlink_metadata().is_ok_and(|it| is_trusted(it.uid()))
                    && path.parent().is_none_or(is_below_public_directory)
            }
        }
    }

    /// Returns the same port on the loopback interface, where the server names its socket.
    pub(super) fn on_loopback(&self) -> ApiAddress {
        match self {
            ApiAddress::Tcp(host, port) if !is_own_address(host) => {
                ApiAddress::Tcp("localhost".to_owned(), *port)
            }
            other => other.clone(),
        }
    }

    /// Returns the start of all URLs.
    pub(super) fn base_url(&self, uses_tls: bool) -> String {
        match self {
            ApiAddress::Tcp(..) if uses_tls => format!("https://{self}"),
            ApiAddress::Tcp(..) => format!("http://{self}"),
            ApiAddress::Unix(_) => "http://localhost".to_owned(),
        }
    }
}

/// Format of messages, and key of the stored tokens.
impl fmt::Display for ApiAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ApiAddress::Tcp(host, port) => f.write_str(&join_port(host, port)),
            ApiAddress::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_hosts_are_parsed() {
        for (host, shown, base) in [
            ("localhost", "localhost:8080", "http://localhost:8080"),
            ("10.0.0.1", "10.0.0.1:8080", "http://10.0.0.1:8080"),
            ("::1", "[::1]:8080", "http://[::1]:8080"),
            ("[fe80::1]", "[fe80::1]:8080", "http://[fe80::1]:8080"),
            ("unix:/run/rest", "unix:/run/rest", "http://localhost"),
        ] {
            let server = ApiAddress::new(host, 8080).unwrap();
            assert_eq!((server.to_string().as_str(), server.base_url(false).as_str()), (shown, base));
        }
    }

    #[test]
    fn socket_of_another_instance_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".s.PGREST.8080");
        let _socket = std::os::unix::net::UnixListener::bind(&path).unwrap();
        for (host, port, is_used) in [("::1", 8080, true), ("localhost", 9090, false), ("db", 8080, false)] {
            let socket = ApiAddress::new(host, port).unwrap().owned_socket(path.to_str().unwrap());
            assert_eq!(socket.is_some(), is_used, "{host} {port}");
        }
    }

    #[test]
    fn invalid_hosts_are_refused() {
        for host in ["", "unix:", "a b", "user@host", "http://host", "h/x", "[::1", "::g", "h:1", "h\r\nX: y"]
        {
            let why = if host == "unix:" { "missing path" } else { "invalid host" };
            let error = ApiAddress::new(host, 1).err().unwrap();
            assert!(error.contains(why), "{error}");
        }
    }
}
