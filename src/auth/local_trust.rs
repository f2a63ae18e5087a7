//! A server's trust in its own host, which must not pass to clients of other hosts.
//!
//! After a plain `initdb`, `pg_hba.conf` admits every user of the Unix socket and of loopback without a password. If pgbalancer
//! runs on that host, all its connections look local to the server. Without `pool_hba.conf`, a client is authenticated in the way
//! that the server asks for, so anybody who reaches our port could log in as `postgres`. Such a client is refused, unless it is on
//! this host, too, and so could connect to the server directly.
//!
//! A server that we reach over the network has a rule for the address of pgbalancer, and its trust still counts for all clients.
//!
//! Sessions apply this rule. `doctor` and an upgrade use the same functions to predict whom it will refuse.

use std::net::IpAddr;

use super::server_login::RequestedAuth;
use base::sys::host::leads_to_this_host;

/// True if a server has admitted a login over loopback or a Unix socket (`server` is `None`) without asking for anything.
pub fn is_local_trust(requested: RequestedAuth, server: Option<IpAddr>) -> bool {
    // A connection to 0.0.0.0 goes over loopback.
    requested == RequestedAuth::Trust
        && server.map(|ip| ip.to_canonical()).is_none_or(|ip| ip.is_loopback() || ip.is_unspecified())
}

/// True if a TCP client is on another host. Blocks only if `client` is a name instead of an address.
///
/// `is_proxied`: the address comes from a PROXY header, in which even loopback may belong to another host.
pub fn is_other_host(client: &str, is_proxied: bool) -> bool {
    is_proxied || !leads_to_this_host(client)
}

/// Returns the steps that admit a client with this address, or else all clients. The line names no user and no database, because
/// a stranger chooses these names, and the operator may copy the line.
pub fn remedy(client: Option<IpAddr>, is_physical_replication: bool) -> String {
    let database = if is_physical_replication { "replication" } else { "all" };
    let address = match client.map(|ip| ip.to_canonical()) {
        Some(IpAddr::V4(ip)) => format!("{ip}/32"),
        Some(IpAddr::V6(ip)) => format!("{ip}/128"),
        None => "all".to_owned(),
    };
    format!(
        "set enable_pool_hba = on, write the line \"host {database} all {address} scram-sha-256\" and lines for the local \
         clients into pool_hba.conf, and store the passwords in pool_passwd"
    )
}
