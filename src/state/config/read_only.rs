//! Read-only endpoints (`read_only_port`, `database_read_onlyN`), and the nodes of a database (`database_nodesN`).

use super::load::ConfigBuilder;
use super::{ClusteringMode, Config, ConfigError, DisableLoadBalanceOnWrite, ReadAfterWrite};
use base::types::NodeId;

impl Config {
    /// Returns the configuration for read-only sessions. They have no commits, and never query the position of the primary.
    pub fn into_read_only(self) -> Config {
        Config {
            read_after_write: ReadAfterWrite::Off,
            monotonic_reads: false,
            has_commit_readers: false,
            follows_instances: false,
            disable_load_balance_on_write: DisableLoadBalanceOnWrite::Transaction,
            ..self
        }
    }

    /// True if the row of this configuration lists its nodes.
    pub fn has_node_list(&self) -> bool {
        self.database_row.is_some_and(|row| !self.database_nodes.get(row).is_empty())
    }

    /// True if the row of this configuration lists the node, or none at all.
    pub fn may_read_on(&self, node: NodeId) -> bool {
        let is_listed = |row| self.database_nodes.get(row).iter().any(|id| id.parse() == Ok(node));
        !self.has_node_list() || self.database_row.is_some_and(is_listed)
    }
}

/// Checks that each endpoint can do what its parameters say.
pub(super) fn check(builder: &ConfigBuilder) -> Vec<ConfigError> {
    let config = &builder.config;
    let mut errors = Vec::new();
    let mut refuse_if = |is_wrong: bool, name: &'static str, row: Option<usize>, why: &str| {
        if is_wrong {
            let text = format!("{name}{} {why}", row.map(|row| row.to_string()).unwrap_or_default());
            errors.push(ConfigError { place: builder.place_of(name, row).cloned(), text });
        }
    };
    let lacks_standbys = config.backend_clustering_mode != ClusteringMode::StreamingReplication;
    let needs_standbys = "needs backend_clustering_mode = streaming_replication";
    refuse_if(config.read_only_port == config.port, "read_only_port", None, "must differ from port");
    refuse_if(config.read_only_port != 0 && lacks_standbys, "read_only_port", None, needs_standbys);
    for row in config.database_name.ids().filter(|row| config.is_own_row(*row)) {
        let nodes = config.database_nodes.get(row);
        let is_read_only = *config.database_read_only.get(row);
        let has_other_text = nodes.iter().any(|id| id.parse::<NodeId>().is_err());
        let sees_writes =
            config.database_read_after_write.own(row).is_some_and(|mode| mode.sees_other_sessions());
        refuse_if(has_other_text, "database_nodes", Some(row), "must be a list of node numbers");
        refuse_if(!nodes.is_empty() && lacks_standbys, "database_nodes", Some(row), needs_standbys);
        refuse_if(is_read_only && lacks_standbys, "database_read_only", Some(row), needs_standbys);
        let why = "needs the primary, but the database is read-only";
        refuse_if(is_read_only && sees_writes, "database_read_after_write", Some(row), why);
    }
    errors
}

#[test]
fn impossible_endpoints_are_errors() {
    for (text, expected) in [
        ("read_only_port = 9999", "read_only_port must differ"),
        ("database_read_only0 = on\nbackend_clustering_mode = raw", "database_read_only0 needs"),
        ("database_nodes0 = '1, host'", "database_nodes0 must be"),
        ("database_read_only0 = on\ndatabase_read_after_write0 = strict", "database_read_after_write0 needs"),
    ] {
        let text = format!("database_name0 = a\n{text}");
        let parsed = super::parse_text(&text, "f".as_ref(), &|_| Err(std::io::ErrorKind::NotFound.into()));
        assert!(parsed.unwrap_err().errors[0].text.starts_with(expected), "{text}");
    }
}
