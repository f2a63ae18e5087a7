//! Opens the listening sockets for clients, PCP and REST before the first fork.
//!
//! All processes of a role share their sockets.
//!
//! An address that this host does not have yet, such as a virtual IP, is skipped if its port has another address, as in
//! pgpool-II and pgbouncer. Those two also skip an address that another program is using. Here that is an error, because the clients
//! of that address would reach the other program without anyone noticing.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::unistd::Gid;

use admin::ipc::child_context::{Listener, ListenerKind, ListenerPurpose};
use base::log::{Level, Line};
use base::net::inbox::{self, ClusterFile, Inboxes};
use base::net::join_port;
use base::sys::clock;
use base::sys::socket::{find_group, listen_tcp, listen_tcp_beside, listen_unix, set_backlog};
use state::config::Config;
use state::shm::{EventKind, IncidentNote};

/// Error while opening a listening socket.
#[derive(Debug, thiserror::Error)]
pub(super) enum ListenError {
    #[error("could not listen on {0}, port {1}: {2}")]
    Address(String, i64, io::Error),
    #[error("could not create socket file {}: {}", .0.display(), .1)]
    File(PathBuf, io::Error),
    #[error("unix_socket_group = '{0}': {1}")]
    Group(String, io::Error),
    #[error("no address to listen on: listen_addresses and unix_socket_directories are empty")]
    Nothing,
}

/// The result of [`open`].
pub(super) struct Sockets {
    pub(super) listeners: Vec<Listener>,
    /// An incident for each configured address that was skipped.
    pub(super) skipped: Vec<IncidentNote>,
}

/// Opens the configured sockets, or none if one fails for another reason than a missing address.
///
/// Sockets passed by the old program of an upgrade are taken from `inherited`.
pub(super) fn open(config: &Config, inherited: Option<&mut Vec<Inherited>>) -> Result<Sockets, ListenError> {
    let mut nothing = Vec::new();
    let inherited = inherited.unwrap_or(&mut nothing);
    let foreign: Vec<ListenerKind> = inherited.iter().map(|listener| listener.kind.clone()).collect();
    let mut opening = Opening { inherited, listeners: Vec::new(), skipped: Vec::new() };
    let result = opening.open_all(config);
    let mut listeners = opening.listeners;
    if let Err(error) = result {
        // The old program still serves clients there.
        listeners.retain(|listener| !foreign.contains(&listener.kind));
        remove_files(&listeners);
        return Err(error);
    }
    Ok(Sockets { listeners, skipped: opening.skipped })
}

/// A listening socket passed by the old program of an upgrade.
pub(super) struct Inherited {
    pub(super) fd: OwnedFd,
    pub(super) kind: ListenerKind,
}

/// Configured addresses and socket files for one purpose.
struct ListenerConfig<'a> {
    purpose: ListenerPurpose,
    directories: &'a [String],
    addresses: &'a [String],
    port: i64,
    /// Name of the socket files up to the port number.
    file: &'static str,
    backlog: i32,
    /// Access mode and group of the socket files.
    mode: u32,
    group: Option<Gid>,
}

struct Opening<'a> {
    inherited: &'a mut Vec<Inherited>,
    listeners: Vec<Listener>,
    skipped: Vec<IncidentNote>,
}

/// What became of an entry in a list of listen addresses.
enum NameState {
    Served,
    /// The name cannot be resolved, or this host has none of its addresses.
    Missing(io::Error),
}

impl Opening<'_> {
    fn open_for_clients(&mut self, config: &Config) -> Result<(), ListenError> {
        let clients = ListenerConfig {
            purpose: if config.has_gateway() { ListenerPurpose::Gateway } else { ListenerPurpose::Clients },
            directories: &config.unix_socket_directories,
            addresses: &config.listen_addresses,
            port: config.port,
            file: ".s.PGSQL.",
            backlog: backlog(config),
            mode: mode(config.unix_socket_permissions),
            group: socket_group(config)?,
        };
        self.open_listeners(&clients)?;
        if config.read_only_port != 0 {
            self.open_listeners(&ListenerConfig { port: config.read_only_port, ..clients })?;
        }
        if self.listeners.is_empty() {
            return Err(ListenError::Nothing);
        }
        Ok(())
    }

    fn open_inbox(&mut self, file: ClusterFile, purpose: ListenerPurpose) -> Result<(), ListenError> {
        let inboxes = Inboxes::get().ok_or(ListenError::Nothing)?;
        let path = inboxes.path(&inboxes.cluster, file);
        let kind = ListenerKind::Inbox(path.clone());
        let fd = match self.inherited.extract_if(.., |listener| listener.kind == kind).next() {
            Some(inherited) if path.exists() => inherited.fd,
            _ => inbox::open(&path).map_err(|error| ListenError::File(path, error))?,
        };
        self.listeners.push(Listener { fd, kind, purpose });
        Ok(())
    }

    fn open_all(&mut self, config: &Config) -> Result<(), ListenError> {
        if config.is_further_cluster() {
            self.open_inbox(ClusterFile::Admin, ListenerPurpose::Rest)?;
        } else {
            self.open_for_clients(config)?;
        }
        if config.cluster.is_some() {
            self.open_inbox(ClusterFile::Clients, ListenerPurpose::Clients)?;
            self.open_inbox(ClusterFile::Cancels, ListenerPurpose::Clients)?;
        }
        self.open_listeners(&ListenerConfig {
            purpose: ListenerPurpose::Pcp,
            directories: &config.pcp_socket_dir,
            addresses: &config.pcp_listen_addresses,
            port: config.pcp_port,
            file: ".s.PGSQL.",
            backlog: TOOLS_BACKLOG,
            mode: TOOLS_SOCKET_MODE,
            group: None,
        })?;
        if !config.rest_api_enabled {
            return Ok(());
        }
        self.open_listeners(&ListenerConfig {
            purpose: ListenerPurpose::Rest,
            directories: config.pcp_socket_dir.get(..1).unwrap_or_default(),
            addresses: &config.rest_api_listen_addresses,
            port: config.rest_api_port,
            file: ".s.PGREST.",
            backlog: TOOLS_BACKLOG,
            mode: TOOLS_SOCKET_MODE,
            group: None,
        })
    }

    fn open_listeners(&mut self, config: &ListenerConfig<'_>) -> Result<(), ListenError> {
        let what = match config.purpose {
            ListenerPurpose::Clients | ListenerPurpose::Gateway => "",
            ListenerPurpose::Pcp => "pcp ",
            ListenerPurpose::Rest => "REST API ",
        };
        let directories = config.directories.iter().filter(|directory| !directory.is_empty());
        for (number, directory) in directories.enumerate() {
            let path = Path::new(directory).join(format!("{}{}", config.file, config.port));
            base::log!(Log, "create {what}socket files[{number}]: {}", path.display());
            let make = || listen_unix(&path, config.backlog, config.mode, config.group);
            self.add(config, ListenerKind::Unix(path.clone()), make)
                .map_err(|error| ListenError::File(path.clone(), error))?;
        }
        let names = config.addresses.iter().filter(|name| !name.is_empty());
        let mut is_served = false;
        let mut missing = Vec::new();
        for (number, name) in names.enumerate() {
            base::log!(Log, "{what}listen address[{number}]: {name}");
            match self.open_name(config, name)? {
                NameState::Served => is_served = true,
                NameState::Missing(error) => missing.push((name, error)),
            }
        }
        // In an upgrade, a socket that no name has claimed may belong to a name whose lookup fails just now. The old
        // program must then stay, or the clients of that address would be refused from now on.
        let drops_socket = self.inherited.iter().any(
            |listener| matches!(listener.kind, ListenerKind::Tcp(address) if i64::from(address.port()) == config.port),
        );
        for (name, error) in missing {
            if !is_served || (drops_socket && !is_absent_address(&error)) {
                return Err(ListenError::Address(name.clone(), config.port, error));
            }
            self.skip(join_port(name, config.port), &error);
        }
        Ok(())
    }

    fn skip(&mut self, address: String, error: &io::Error) {
        const ADVICE: &str = "Restart or upgrade pgbalancer when this host has the address, or remove it from the configuration.";
        Line::new(Level::Warning, format!("could not listen on {address}: {error}")).hint(ADVICE).emit();
        self.skipped.push(IncidentNote {
            kind: EventKind::NotListening,
            summary: format!("not listening on {address}"),
            cause: format!("The address was not available at the start: {error}. {ADVICE}"),
            subject: address,
            started_at_millis: clock::unix_millis(),
            ..IncidentNote::default()
        });
    }

    fn open_name(&mut self, config: &ListenerConfig<'_>, name: &str) -> Result<NameState, ListenError> {
        let failed = |error| ListenError::Address(name.to_owned(), config.port, error);
        let number = u16::try_from(config.port).map_err(|_| failed(io::ErrorKind::InvalidInput.into()))?;
        let mut last = io::Error::from(io::ErrorKind::NotFound);
        let mut opened = false;
        let resolved = match addresses(name, number) {
            Ok(resolved) => resolved,
            Err(error) => return Ok(NameState::Missing(error)),
        };
        for address in resolved {
            let kind = ListenerKind::Tcp(address);
            if self
                .listeners
                .iter()
                .any(|listener| listener.kind == kind && listener.purpose == config.purpose)
            {
                opened = true;
                continue;
            }
            base::log!(Log, "Setting up socket for {}:{}", address.ip(), config.port);
            match self.add_address(config, address) {
                Ok(()) => opened = true,
                Err(error) if is_absent_address(&error) => last = error,
                Err(error) => return Err(failed(error)),
            }
        }
        Ok(if opened { NameState::Served } else { NameState::Missing(last) })
    }

    /// Takes or opens the socket for an address.
    ///
    /// In an upgrade, the addresses before and after it may overlap, as those of `localhost` and `*`. A wildcard
    /// then takes the inherited sockets that it includes, as the kernel prefers them for new connections.
    fn add_address(&mut self, config: &ListenerConfig<'_>, address: SocketAddr) -> io::Result<()> {
        let overlapping: Vec<SocketAddr> = self
            .inherited
            .iter()
            .filter_map(|listener| match listener.kind {
                ListenerKind::Tcp(other) => overlaps(address, other).then_some(other),
                ListenerKind::Unix(_) | ListenerKind::Inbox(_) => None,
            })
            .collect();
        let others = self.inherited.iter().filter(
            |listener| matches!(listener.kind, ListenerKind::Tcp(other) if overlapping.contains(&other)),
        );
        let others: Vec<OwnedFd> =
            others.map(|listener| listener.fd.try_clone()).collect::<io::Result<_>>()?;
        let open = || listen_tcp_beside(address, config.backlog, &others.iter().collect::<Vec<_>>());
        self.add(config, ListenerKind::Tcp(address), open)?;
        if address.ip().is_unspecified() {
            for included in overlapping {
                self.add(config, ListenerKind::Tcp(included), || listen_tcp(included, config.backlog))?;
            }
        }
        Ok(())
    }

    /// Takes the socket from the inherited ones, or opens it.
    fn add(
        &mut self,
        config: &ListenerConfig<'_>,
        kind: ListenerKind,
        make: impl FnOnce() -> io::Result<OwnedFd>,
    ) -> io::Result<()> {
        let at = self.inherited.iter().position(|listener| listener.kind == kind);
        let mut inherited = at.map(|at| self.inherited.swap_remove(at).fd);
        // Clients cannot reach a Unix socket after its file was removed, for example by a cleaner of /tmp.
        if matches!(&kind, ListenerKind::Unix(path) if !path.exists()) {
            inherited = None;
        }
        let fd = match inherited {
            Some(fd) => {
                set_backlog(&fd, config.backlog)?;
                fd
            }
            None => make()?,
        };
        self.listeners.push(Listener { fd, kind, purpose: config.purpose });
        Ok(())
    }
}

/// True if only one of two different addresses includes the other.
fn overlaps(one: SocketAddr, other: SocketAddr) -> bool {
    one.port() == other.port()
        && one.is_ipv4() == other.is_ipv4()
        && one.ip().is_unspecified() != other.ip().is_unspecified()
}

/// Checks that the configured group of the socket files exists.
pub(super) fn check_group(config: &Config) -> Result<(), ListenError> {
    socket_group(config).map(drop)
}

fn mode(value: i64) -> u32 {
    u32::try_from(value).unwrap_or(0o777) & 0o777
}

/// Looks up `unix_socket_group`; `None` if it is empty.
fn socket_group(config: &Config) -> Result<Option<Gid>, ListenError> {
    let name = &config.unix_socket_group;
    if name.is_empty() {
        return Ok(None);
    }
    find_group(name).map(Some).map_err(|error| ListenError::Group(name.clone(), error))
}

/// Resolves a listen address; `*` means all IPv4 and IPv6 addresses.
fn addresses(name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if name == "*" {
        return Ok(vec![(Ipv4Addr::UNSPECIFIED, port).into(), (Ipv6Addr::UNSPECIFIED, port).into()]);
    }
    let name = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name);
    Ok((name, port).to_socket_addrs()?.collect())
}

/// True if the host lacks the address or its family. `localhost` may resolve to `::1` even without IPv6.
fn is_absent_address(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error().map(nix::errno::Errno::from_raw),
        Some(nix::errno::Errno::EAFNOSUPPORT | nix::errno::Errno::EADDRNOTAVAIL)
    )
}

/// Listen backlog for PCP and REST, where connections are accepted at once.
const TOOLS_BACKLOG: i32 = 128;

/// Permissions of the Unix sockets for PCP and the REST API. Every local user may connect, as over TCP, because both
/// interfaces authenticate their clients. To keep users away from the sockets, restrict the directory `pcp_socket_dir`.
const TOOLS_SOCKET_MODE: u32 = 0o777;

/// Backlog as in pgpool-II: children × `listen_backlog_multiplier`.
///
/// With several sessions a worker, the number of workers says little about bursts, so the kernel's maximum is
/// used.
fn backlog(config: &Config) -> i32 {
    if config.sessions_per_child > 1 {
        return i32::MAX;
    }
    let depth = config.num_init_children.saturating_mul(config.listen_backlog_multiplier);
    i32::try_from(depth).unwrap_or(i32::MAX)
}

/// Removes the Unix socket files, so that clients fail at once.
pub(super) fn remove_files(listeners: &[Listener]) {
    for listener in listeners {
        if let ListenerKind::Unix(path) = &listener.kind {
            let _ = std::fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An address from a range for documentation (RFC 5737), which no host has.
    const ABSENT: &str = "203.0.113.77";

    fn open(config: &Config, inherited: Option<&mut Vec<Inherited>>) -> Result<Vec<Listener>, ListenError> {
        super::open(config, inherited).map(|sockets| sockets.listeners)
    }

    #[test]
    fn listen_addresses_are_resolved() {
        let all = |name| addresses(name, 5).unwrap().iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(all("*"), ["0.0.0.0:5", "[::]:5"]);
        assert_eq!(all("127.0.0.2"), ["127.0.0.2:5"]);
        assert_eq!(all("::1"), ["[::1]:5"]);
        assert_eq!(all("[::1]"), ["[::1]:5"]);
        let error = addresses("no such host", 5).unwrap_err().to_string();
        assert!(error.contains("failed to lookup address"), "{error}");
    }

    /// Configuration with these ports and this socket directory.
    fn config(port: u16, pcp_port: u16, dir: &Path) -> Config {
        let address = vec!["127.0.0.1".to_owned()];
        let dir = vec![dir.to_str().unwrap().to_owned()];
        Config {
            port: port.into(),
            listen_addresses: address.clone(),
            unix_socket_directories: dir.clone(),
            pcp_port: pcp_port.into(),
            pcp_listen_addresses: address,
            pcp_socket_dir: dir,
            ..Config::default()
        }
    }

    /// Returns a free port that no other call has returned: the kernel may choose the same one again.
    fn free() -> u16 {
        static RETURNED: std::sync::Mutex<Vec<u16>> = std::sync::Mutex::new(Vec::new());
        let mut returned = RETURNED.lock().unwrap();
        loop {
            let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
            if !returned.contains(&port) {
                returned.push(port);
                return port;
            }
        }
    }

    fn files(dir: &Path) -> usize {
        std::fs::read_dir(dir).unwrap().count()
    }

    #[test]
    fn port_in_use_fails_and_leaves_no_socket_file() {
        let dir = tempfile::tempdir().unwrap();
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let failure = |port, pcp_port| match open(&config(port, pcp_port, dir.path()), None).err() {
            Some(ListenError::Address(_, _, error) | ListenError::File(_, error)) => error.kind(),
            other => panic!("{other:?}"),
        };
        assert_eq!(failure(port, free()), io::ErrorKind::AddrInUse);
        assert_eq!(failure(free(), port), io::ErrorKind::AddrInUse);
        let both = free();
        assert_eq!(failure(both, both), io::ErrorKind::AddrInUse, "clients and PCP cannot share a port");
        assert_eq!(files(dir.path()), 0);
    }

    #[test]
    fn missing_address_hides_no_other_failure() {
        let dir = tempfile::tempdir().unwrap();
        let port = free();
        let pcp_port = free();
        let with = |names: &[&str]| Config {
            listen_addresses: names.iter().map(ToString::to_string).collect(),
            ..config(port, pcp_port, dir.path())
        };
        let failure = |config, inherited| open(&config, inherited).err().unwrap().to_string();
        assert!(failure(with(&[ABSENT]), None).contains(ABSENT), "no address is left");

        let taken = std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
        assert!(failure(with(&[ABSENT, "127.0.0.1", "::1"]), None).contains("already in use"));

        // The old program of an upgrade has a socket that may be that of the unresolved name.
        let kind = ListenerKind::Tcp(([127, 0, 0, 2], port).into());
        let mut inherited = vec![Inherited { fd: listen_tcp(([127, 0, 0, 1], 0).into(), 1).unwrap(), kind }];
        drop(taken);
        assert!(failure(with(&["127.0.0.1", "no such host"]), Some(&mut inherited)).contains("no such host"));
    }

    #[test]
    fn overlapping_addresses_follow_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let port = free();
        let pcp_port = free();
        let with = |name: &str| Config {
            listen_addresses: vec![name.to_owned()],
            pcp_listen_addresses: Vec::new(),
            ..config(port, pcp_port, dir.path())
        };
        let mut listeners = open(&with("127.0.0.1"), None).unwrap();
        for (name, count) in [("*", 3), ("127.0.0.1", 1), ("*", 3), ("*", 3)] {
            // The old program is still listening.
            let mut inherited: Vec<Inherited> = listeners
                .iter()
                .map(|one| Inherited { fd: one.fd.try_clone().unwrap(), kind: one.kind.clone() })
                .collect();
            let next = open(&with(name), Some(&mut inherited)).unwrap();
            let is_tcp = |one: &&Listener| matches!(one.kind, ListenerKind::Tcp(_));
            assert_eq!(next.iter().filter(is_tcp).count(), count, "{name}");
            assert!(std::net::TcpStream::connect(("127.0.0.1", port)).is_ok());
            listeners = next;
            let other = listen_tcp((Ipv4Addr::LOCALHOST, port).into(), 1);
            assert_eq!(
                other.unwrap_err().kind(),
                io::ErrorKind::AddrInUse,
                "no other program may listen there"
            );
        }
    }

    #[test]
    fn clients_and_pcp_have_separate_sockets() {
        let dir = tempfile::tempdir().unwrap();
        let all = open(&config(free(), free(), dir.path()), None).unwrap();
        assert_eq!(
            all.iter().map(|listener| listener.purpose).collect::<Vec<_>>(),
            [ListenerPurpose::Clients, ListenerPurpose::Clients, ListenerPurpose::Pcp, ListenerPurpose::Pcp]
        );
        drop(all);
        let none = Config {
            pcp_listen_addresses: Vec::new(),
            pcp_socket_dir: Vec::new(),
            ..config(free(), free(), dir.path())
        };
        let clients = open(&none, None).unwrap();
        assert!(clients.iter().all(|listener| listener.purpose == ListenerPurpose::Clients));
    }

    #[test]
    fn rest_api_has_sockets_if_enabled() {
        let dir = tempfile::tempdir().unwrap();
        let port = free();
        let config = Config {
            rest_api_enabled: true,
            rest_api_port: port.into(),
            rest_api_listen_addresses: vec!["127.0.0.1".to_owned()],
            ..config(free(), free(), dir.path())
        };
        let all = open(&config, None).unwrap();
        let kinds: Vec<_> =
            all.iter().filter(|one| one.purpose == ListenerPurpose::Rest).map(|one| &one.kind).collect();
        let file = dir.path().join(format!(".s.PGREST.{port}"));
        let address = ([127, 0, 0, 1], port).into();
        assert_eq!(kinds, [&ListenerKind::Unix(file), &ListenerKind::Tcp(address)]);
    }

    #[test]
    fn duplicate_address_opens_one_socket() {
        let dir = tempfile::tempdir().unwrap();
        let twice = vec!["127.0.0.1".to_owned(), "127.0.0.1".to_owned()];
        let config = Config { pcp_listen_addresses: twice.clone(), ..config(free(), free(), dir.path()) };
        let config = Config { listen_addresses: twice, ..config };
        assert_eq!(open(&config, None).unwrap().len(), 4);
    }

    #[test]
    fn inherited_sockets_are_used_and_survive_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(free(), free(), dir.path());
        let inherited = |listeners: Vec<Listener>| -> Vec<Inherited> {
            listeners.into_iter().map(|Listener { fd, kind, .. }| Inherited { fd, kind }).collect()
        };
        let mut first = inherited(open(&config, None).unwrap());
        let second = open(&config, Some(&mut first)).unwrap();
        assert_eq!((first.len(), second.len()), (0, 4));
        let wrong = Config { pcp_listen_addresses: vec!["no such host".to_owned()], ..config };
        let error = open(&wrong, Some(&mut inherited(second))).err().unwrap().to_string();
        assert!(error.contains("could not listen on no such host"), "{error}");
        assert_eq!(files(dir.path()), 2);
    }
}
