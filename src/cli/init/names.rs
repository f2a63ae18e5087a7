//! Finds the names that a failover needs. `pg_stat_replication` shows only addresses, which certificates rarely have.
//!
//! Names come from reverse DNS and from certificates. A name is used only if it has the address of its server, so that
//! the password goes to no other host, and if a connection through it reaches the same running server.

use std::net::{IpAddr, ToSocketAddrs};

use super::address::Address;
use super::login::Login;
use super::servers::FoundServer;
use auth::pgclient::conninfo;
use base::sys::host::is_own_address;
use base::sys::names::host_name;
use cluster::promotion::Quorum;
use cluster::server_control::choose_name;

/// Maximum number of names of one certificate that are looked up.
const MAX_NAMES: usize = 10;

fn resolve(host: &str) -> Vec<IpAddr> {
    (host, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip()).collect()
}

/// Returns the address with this name as its host, if the name leads there.
fn with_name(address: &Address, name: &str) -> Option<Address> {
    let is_name = name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.".contains(letter));
    let own = resolve(&address.host);
    (is_name && !is_own_address(name) && resolve(name).iter().any(|ip| own.contains(ip)))
        .then(|| Address { host: name.to_owned(), port: address.port })
}

/// Returns the name of an IP address in reverse DNS.
pub(super) fn reverse(address: &Address) -> Option<Address> {
    with_name(address, &host_name(address.host.parse().ok()?)?)
}

/// Gives the servers host names, if the user or the standbys use names. `given`: the user's addresses, which stay.
pub(super) fn name_hosts(
    servers: &mut [FoundServer],
    given: &[&Address],
    login: &mut Login,
) -> Result<(), String> {
    let verifies = servers.iter_mut().any(|server| {
        let options =
            server.value("SELECT conninfo FROM pg_stat_wal_receiver").and_then(|it| conninfo::options(&it));
        options.is_some_and(|options| options.get("sslmode").is_some_and(|mode| mode == "verify-full"))
    });
    let prefers_names = verifies || given.iter().any(|it| !it.is_numeric() && !is_own_address(&it.host));
    let all: Vec<String> = servers.iter().flat_map(|server| server.certified.0.clone()).collect();
    // A name in several certificates may move from server to server.
    let is_unique = |name: &&String| all.iter().filter(|other| other == name).count() == 1;
    for server in servers {
        let address = &server.address;
        let is_renamed = prefers_names && address.is_numeric() && !given.contains(&address);
        if server.certified.covers(&address.host) || !(is_renamed || verifies) {
            continue;
        }
        let certified = server.certified.0.iter().filter(is_unique).take(MAX_NAMES);
        let mut names: Vec<Address> =
            reverse(address).into_iter().chain(certified.filter_map(|it| with_name(address, it))).collect();
        names.retain(|name| is_renamed || server.certified.covers(&name.host));
        names.sort_by_key(|name| !server.certified.covers(&name.host));
        for name in names {
            if let Ok(mut other) = FoundServer::open(&name, login)
                && server.is_same(&mut other)?
            {
                if is_renamed {
                    *server = other;
                } else {
                    server.replication_host = Some(name.host);
                }
                break;
            }
        }
    }
    Ok(())
}

/// Chooses the `application_name` with which the primary, the first server, returns after a failover.
pub(super) fn name_primary(servers: &mut [FoundServer]) {
    let lists = servers
        .iter_mut()
        .filter_map(|server| Quorum::parse(&server.value("SHOW synchronous_standby_names")?));
    let mut listed: Vec<String> = lists.flat_map(|quorum| quorum.original().listed().to_vec()).collect();
    listed.sort();
    listed.dedup();
    let mut taken: Vec<String> = servers.iter_mut().flat_map(FoundServer::receiver_names).collect();
    let [primary, standbys @ ..] = servers else { return };
    taken.extend(standbys.iter().filter_map(|server| server.application_name.clone()));
    let taken: Vec<&str> = taken.iter().map(String::as_str).collect();
    let own = primary.value("SHOW primary_conninfo").and_then(|text| conninfo::application_name(&text));
    let cluster_name = primary.value("SHOW cluster_name").unwrap_or_default();
    let has_slots =
        primary.value("SELECT 1 FROM pg_replication_slots WHERE active AND database IS NULL").is_some();
    let host = &primary.address.host;
    let guesses = [&cluster_name, host, host.split('.').next().unwrap_or_default()];
    let chosen =
        guesses.into_iter().map(|guess| choose_name(guess, "", &listed, &taken)).find(|it| !it.is_empty());
    // Its slot is named after it.
    let may_use_host = has_slots && !taken.contains(&host.as_str());
    let chosen = chosen.or(may_use_host.then_some(host.as_str()));
    primary.application_name = own.or(chosen.map(str::to_owned));
}
