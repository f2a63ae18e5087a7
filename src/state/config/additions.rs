//! Behaviour that pgbalancer adds to a file without a profile, and that can refuse or delay work which pgpool-II does.
//!
//! `-t` and `doctor` print the rows that concern a file. A test compares the rows with the migration guide.

use super::{ClusteringMode, Config, Profile};

/// A difference from pgpool-II, and the files that it concerns.
struct Addition {
    applies: fn(&Config) -> bool,
    text: &'static str,
}

const ADDITIONS: &[Addition] = &[
    Addition {
        applies: |config| config.use_watchdog && config.promotes() && !config.needs_write_lease(),
        text: "A member that is cut off with the primary may confirm commits that a failover loses. We recommend \
               `wd_write_leases = on`, which needs `wd_authkey`, and a majority of the members on `wd_channel_port`.",
    },
    Addition {
        applies: Config::needs_write_lease,
        text: "Writes stop without a lease of the other members or of their store, so that a failover loses no commits \
               of a member that is cut off.",
    },
    Addition {
        applies: Config::has_channel,
        text: "Members connect on `wd_channel_port` (9010). While it is blocked, they share no pauses, limits or cancel \
               requests, the query cache is unused, and a failover takes up to 6 s longer.",
    },
    Addition {
        applies: |config| config.use_watchdog && config.members_need_tls(),
        text: "Members prove `wd_authkey` by TLS. While any member is still pgpool-II, set `wd_auth_method = pgpool`.",
    },
    Addition {
        applies: |config| config.promotes() && !config.use_watchdog && !config.defers_to_site(),
        text: "With `failover_by_sql` or discovery, only an operator starts a failover while another pgbalancer with the \
               same `sr_check_user` uses the servers. Set `use_watchdog` on both.",
    },
    Addition {
        applies: |config| {
            config.backend_clustering_mode == ClusteringMode::StreamingReplication
                && config.backends().len() > 1
        },
        text: "A primary that a failover has replaced, and a standby that does not follow the primary, get no \
               statements, since their data differs. `pgbalancer_primary.json` in `work_dir` records that, also across \
               `-D`.",
    },
    Addition {
        applies: |config| config.backend_clustering_mode.replicates(),
        text: "SERIALIZABLE and two-phase commit are refused, since they can leave the nodes with different data. With \
               `native_replication`, `pgpool_quirks = on` allows them.",
    },
    Addition {
        applies: |config| config.ssl && config.ssl_min_protocol_version.word() == "TLSv1.2",
        text: "TLS versions before 1.2 are refused (`ssl_min_protocol_version`).",
    },
    Addition {
        applies: |config| config.enable_pool_hba && !config.allow_server_trust,
        text: "The method `password` refuses a user that is not in `pool_passwd` if the server asks for no password, \
               since any password would pass. `allow_server_trust = on` admits such users.",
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
