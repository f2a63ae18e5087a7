//! Notices when the host name of a node gets another address. Each name is looked up in a thread, according to the lifetime
//! of its address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::service::background_tasks::BackgroundTasks;
use base::sys::dns;
use base::sys::host_addresses::{self, HostError};
use base::types::NodeId;
use state::config::Backend;

/// Limits for the time between two lookups of a name.
const MIN_INTERVAL: Duration = Duration::from_millis(500);
const MAX_INTERVAL: Duration = Duration::from_secs(30);

/// Time between two lookups of a name that DNS does not know, for example from /etc/hosts.
const LOCAL_INTERVAL: Duration = Duration::from_secs(5);

/// True if this is a name that a lookup can resolve to another address.
pub(crate) fn is_name(host: &str) -> bool {
    !host.starts_with('/') && host != "localhost" && host.parse::<IpAddr>().is_err()
}

/// Known addresses of the host names.
pub(super) struct AddressWatch {
    lookups: BackgroundTasks<Lookup>,
    names: BTreeMap<String, Name>,
}

struct Name {
    /// Sorted; empty before the first answer.
    addresses: Vec<IpAddr>,
    /// `None` while a lookup is running.
    next_lookup: Option<Instant>,
}

struct Lookup {
    name: String,
    addresses: Result<Vec<IpAddr>, HostError>,
    ttl: Option<Duration>,
}

impl AddressWatch {
    pub(super) fn new() -> AddressWatch {
        AddressWatch { lookups: BackgroundTasks::new(), names: BTreeMap::new() }
    }

    /// Starts the lookups that are due. Returns the nodes with a new address.
    pub(super) fn advance(&mut self, backends: &[Backend], now: Instant) -> Vec<NodeId> {
        self.names.retain(|name, _| backends.iter().any(|backend| backend.hostname == *name));
        for backend in backends.iter().filter(|backend| is_name(&backend.hostname)) {
            let new = || Name { addresses: Vec::new(), next_lookup: Some(now) };
            self.names.entry(backend.hostname.clone()).or_insert_with(new);
        }
        let mut moved = Vec::new();
        while let Some(lookup) = self.lookups.next_result() {
            if self.store(&lookup, now) {
                let nodes = backends.iter().filter(|backend| backend.hostname == lookup.name);
                moved.extend(nodes.map(|backend| backend.id));
            }
        }
        for (host, name) in &mut self.names {
            if name.next_lookup.is_some_and(|due| due <= now) {
                let host = host.clone();
                let started = self.lookups.start("lookup".to_owned(), move || look_up(host));
                name.next_lookup = started.is_err().then_some(now + LOCAL_INTERVAL);
            }
        }
        moved
    }

    /// Returns when the next lookup is due.
    pub(super) fn next_lookup(&self) -> Option<Instant> {
        self.names.values().filter_map(|name| name.next_lookup).min()
    }

    /// Stores an answer. Returns true if its addresses differ from the last answer's. Errors change nothing.
    fn store(&mut self, lookup: &Lookup, now: Instant) -> bool {
        let Some(name) = self.names.get_mut(&lookup.name) else { return false };
        // Twice in the lifetime of an address, so that a new one is noticed when the old one expires.
        let interval = lookup.ttl.map_or(LOCAL_INTERVAL, |ttl| (ttl / 2).clamp(MIN_INTERVAL, MAX_INTERVAL));
        name.next_lookup = Some(now + interval);
        let Ok(addresses) = &lookup.addresses else { return false };
        let before = std::mem::replace(&mut name.addresses, addresses.clone());
        !before.is_empty() && before != *addresses
    }
}

fn look_up(name: String) -> Lookup {
    let addresses = host_addresses::look_up(&name).map(|mut addresses| {
        addresses.sort_unstable();
        addresses.dedup();
        addresses
    });
    let ttl = dns::lookup_ttl(&name);
    Lookup { name, addresses, ttl }
}
