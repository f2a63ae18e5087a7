//! Load, memory and name of the host.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::num::NonZeroUsize;
use std::thread;

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeVal;
use nix::unistd::gethostname;
use sha2::{Digest, Sha256};

/// Load average of the last minute, divided by the number of processors.
pub fn load() -> f64 {
    let mut load = 0.0;
    // SAFETY: it writes at most the one number that is asked for.
    unsafe { libc::getloadavg(&raw mut load, 1) };
    load / processors() as f64
}

/// Number of processors that this process may use.
pub fn processors() -> usize {
    thread::available_parallelism().map_or(1, NonZeroUsize::get)
}

/// True for the names and addresses of this host that every host has, and for directories of Unix sockets.
pub fn is_own_address(host: &str) -> bool {
    host.is_empty()
        || host.starts_with('/')
        || host == "localhost"
        || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// True for an entry of `listen_addresses` that stands for all addresses.
pub fn is_wildcard(address: &str) -> bool {
    address == "*" || address.parse().is_ok_and(|address: IpAddr| address.is_unspecified())
}

/// True for a socket directory, and if the name has an address of this host. Blocks for the name lookup.
pub fn leads_to_this_host(host: &str) -> bool {
    let is_local =
        |(address, source): (IpAddr, Option<IpAddr>)| address.is_loopback() || source == Some(address);
    // Packets to a local address have it as their source. A successful bind proves nothing with `ip_nonlocal_bind`.
    host.starts_with('/') || routes(host).any(is_local)
}

/// Returns the address from which this host reaches another one, unless that is a loopback address. Blocks for the name lookup.
pub fn source_address(host: &str) -> Option<IpAddr> {
    routes(host).filter_map(|(_, source)| source).find(|source| !source.is_loopback())
}

/// Returns the addresses of a name, each with the source of packets to it.
fn routes(host: &str) -> impl Iterator<Item = (IpAddr, Option<IpAddr>)> {
    /// No packet is sent there.
    const ANY_PORT: u16 = 9;
    (host, ANY_PORT).to_socket_addrs().into_iter().flatten().map(|address: SocketAddr| {
        let socket = UdpSocket::bind(if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" });
        let source = socket.and_then(|socket| socket.connect(address).and_then(|()| socket.local_addr()));
        (address.ip(), source.ok().map(|it| it.ip()))
    })
}

/// Available memory as a fraction of all memory.
pub fn available_memory() -> f64 {
    #[cfg(target_os = "macos")]
    if let Some(percent) = super::macos::sysctl(c"kern.memorystatus_level") {
        return percent as f64 / 100.0;
    }
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    match (kibibytes(&text, "MemAvailable:"), kibibytes(&text, "MemTotal:")) {
        (Some(available), Some(all)) if all > 0 => available as f64 / all as f64,
        _ => 1.0,
    }
}

/// Operating system and name of this host, as `uname -sn` prints them.
pub fn system_and_name() -> String {
    let system = std::fs::read_to_string("/proc/sys/kernel/ostype");
    let system = system.map_or_else(|_| std::env::consts::OS.to_owned(), |text| text.trim().to_owned());
    format!("{system} {}", name())
}

/// Name of this host.
pub fn name() -> String {
    gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

/// Returns a digest of the name and the machine ID of this host, which outlast a reboot. machine-id(5) asks to keep the ID private.
pub fn identity() -> String {
    let machine = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    let digest = Sha256::digest(format!("pgbalancer {} {}", machine.trim(), name()));
    format!("{:016x}", digest.iter().take(8).fold(0, |number: u64, byte| number << 8 | u64::from(*byte)))
}

/// Text that differs between hosts and containers with ports of their own, even if their names are equal.
pub fn network_id() -> String {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let network = std::fs::read_link("/proc/self/ns/net").unwrap_or_default();
    format!("{} {boot} {}", name(), network.display())
}

/// Processor time that this process has used, in seconds.
pub fn own_cpu_seconds() -> f64 {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_SELF) else { return 0.0 };
    let seconds = |time: TimeVal| time.tv_sec() as f64 + time.tv_usec() as f64 / 1e6;
    seconds(usage.user_time()) + seconds(usage.system_time())
}

/// Parses a line "NAME: NUMBER kB" of /proc.
pub(super) fn kibibytes(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// True if any user can write to this directory or to one above it, and so may have created a socket there.
pub fn is_below_public_directory(directory: &std::path::Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    const WRITABLE_BY_ALL: u32 = 0o002;
    directory.ancestors().any(|it| it.metadata().is_ok_and(|it| it.mode() & WRITABLE_BY_ALL != 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_addresses_are_known() {
        for (host, expected) in [
            ("", true),
            ("/run", true),
            ("localhost", true),
            ("::1", true),
            ("127.8.0.1", true),
            ("db1", false),
            ("10.0.0.1", false),
        ] {
            assert_eq!(is_own_address(host), expected, "{host}");
        }
    }

    #[test]
    fn numbers_are_in_their_range() {
        assert!(load() >= 0.0);
        assert!((0.0..=1.0).contains(&available_memory()) && available_memory() > 0.0);
        assert!(own_cpu_seconds() > 0.0);
    }
}
