//! Behaviour that pgbalancer adds to a file without a profile, and that can refuse or delay work which pgpool-II does.
//!
//! `-t` and `doctor` print the rows that concern a file. A test compares the rows with the migration guide.

use super::{ClusteringMode, Config, Profile};
use base::sys::host::is_own_address;

/// A difference from pgpool-II, and the files that it concerns.
struct Addition {
    applies: fn(&Config) -> bool,
    text: &'static str,
}

const ADDITIONS: &[Addition] = &[
    Addition {
        applies: |config| config.use_watchdog && config.promotes() && !config.needs_write_lease(),
        text: "Commits can be lost if a network failure isolates this pgbalancer together with the primary, because it \
               keeps writing there while the other watchdog members promote a standby. We recommend `wd_write_leases = \
               on`, which prevents that. It needs `wd_authkey`, and a majority of the members must be reachable on \
               `wd_channel_port`.",
    },
    Addition {
        applies: Config::needs_write_lease,
        text: "Writes stop without a lease, which is a permission that the other watchdog members (or etcd or \
               Kubernetes) keep renewing. If this pgbalancer cannot reach them, it refuses writes, because they may have \
               promoted a standby and the commits would be lost.",
    },
    Addition {
        applies: Config::has_channel,
        text: "The watchdog members also connect to each other on `wd_channel_port` (9010), so open that port in your \
               firewalls. While it is blocked, pauses, limits and cancel requests apply to one member only, the query \
               cache is not used, and a failover takes up to 6 seconds longer.",
    },
    Addition {
        applies: |config| config.use_watchdog && config.members_need_tls(),
        text: "The watchdog members use TLS to prove to each other that they know `wd_authkey`. pgpool-II cannot do \
               that, so set `wd_auth_method = pgpool` as long as any member still runs pgpool-II.",
    },
    Addition {
        applies: |config| config.promotes() && !config.use_watchdog && !config.defers_to_site(),
        text: "With `failover_by_sql` or node discovery, there is no automatic failover while another pgbalancer uses \
               the same servers with the same `sr_check_user`, because the two could promote different standbys. If you \
               run several instances, set `use_watchdog = on` in all of them.",
    },
    Addition {
        applies: |config| {
            config.backend_clustering_mode == ClusteringMode::StreamingReplication
                && config.backends().len() > 1
        },
        text: "pgbalancer sends no queries to an old primary that returns after a failover, or to a standby that does \
               not replicate from the current primary, because their data may have diverged. It remembers the failover \
               in the file `pgbalancer_primary.json` in `work_dir`, even if you start it with `-D`.",
    },
    Addition {
        applies: super::profile::lacks_replication_check,
        text: "With `sr_check_period = 0`, a server connection ends if its host has acknowledged nothing for 10 seconds, \
               because another server may have taken over the address. To wait longer, raise `tcp_keepalives_count`.",
    },
    Addition {
        applies: |config| config.backend_clustering_mode.replicates(),
        text: "SERIALIZABLE transactions and two-phase commit are refused, because they can commit on one server and \
               fail on another. With `native_replication`, you can allow them with `pgpool_quirks = on`.",
    },
    Addition {
        applies: |config| config.ssl && config.ssl_min_protocol_version.word() == "TLSv1.2",
        text: "Clients must use TLS 1.2 or later. To admit older clients, lower `ssl_min_protocol_version`.",
    },
    Addition {
        applies: |config| config.enable_pool_hba && !config.allow_server_trust,
        text: "With the method `password` in `pool_hba.conf`, the server checks the password of a user who is not in \
               `pool_passwd`. If the server does not ask for a password, any password would pass, so the login is \
               refused. Set `allow_server_trust = on` to admit such users.",
    },
    Addition {
        applies: |config| {
            config.leaves_other_hosts_to_servers()
                && config.backends().iter().any(|backend| is_own_address(&backend.hostname))
        },
        text: "If a server on this host asks for no password, clients of other hosts are refused. To admit them, set \
               `enable_pool_hba = on`, and give them a line in `pool_hba.conf`.",
    },
];

impl Config {
    /// Returns the additions that concern this file. A file with a profile is not written for pgpool-II, and has none.
    pub fn additions_to_pgpool(&self) -> impl Iterator<Item = &'static str> {
        ADDITIONS.iter().filter(|it| self.profile == Profile::Pgpool && (it.applies)(self)).map(|it| it.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migration_guide_has_each_addition() {
        let guide = include_str!("../../../doc/migrating-from-pgpool.md").replace("\n  ", " ");
        ADDITIONS.iter().for_each(|it| assert!(guide.contains(it.text), "{}", it.text));
    }
}
