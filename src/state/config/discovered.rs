//! Nodes found by `backend_discovery`, and the file that keeps them. They replace the nodes of the configuration file.
//!
//! The file preserves node IDs when the program restarts, and the nodes themselves when their source is unavailable.

use std::io::{self};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::field::{ConfigField, Field};
use super::{BackendDiscovery, Config, Note, PerNode};
use crate::config::WorkFile;
use base::stored;
use base::sys::{file, state_file};
use base::types::{MAX_NODES, NodeId};

/// Maximum size of the file in bytes.
const MAX_FILE_SIZE: u64 = 1 << 20;

/// A node that `backend_discovery` has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiscoveredNode {
    pub id: NodeId,
    /// Name of the server at its source; unique.
    pub name: String,
    pub host: String,
    pub port: u16,
    /// False if the source excludes the server from load balancing.
    #[serde(default)]
    pub takes_reads: bool,
    /// True if the source no longer has the server. It keeps its ID in case it returns.
    #[serde(default)]
    pub is_gone: bool,
}

impl Config {
    /// True if another program manages the servers, so that this one must not promote any.
    pub fn has_external_manager(&self) -> bool {
        self.backend_discovery != BackendDiscovery::Off
    }

    /// Replaces the configured nodes by the discovered ones, if there are any. Other parameters of a node, such as its
    /// weight, stay.
    pub fn replace_nodes(&mut self, nodes: &[DiscoveredNode]) {
        let used = || nodes.iter().filter(|node| !node.is_gone && node.id < MAX_NODES);
        if used().next().is_none() {
            return;
        }
        for id in ConfigField::ids(&self.backend_hostname) {
            set(&mut self.backend_hostname, id, None);
        }
        for node in used() {
            set(&mut self.backend_hostname, node.id, Some(node.host.clone()));
            set(&mut self.backend_port, node.id, Some(i64::from(node.port)));
            if !self.backend_application_name.is_set(node.id) {
                set(&mut self.backend_application_name, node.id, Some(node.name.clone()));
            }
            if !node.takes_reads {
                set(&mut self.backend_weight, node.id, Some(0.0));
            }
        }
    }
}

fn set<T: Field>(field: &mut PerNode<T>, id: NodeId, value: Option<T>) {
    ConfigField::set(field, Some(id), value.map(|value| value.to_value()));
}

/// Uses the nodes in the file, unless `backend_discovery` is off. Returns a warning if the file cannot be used.
pub(super) fn apply(config: &mut Config) -> Option<Note> {
    if !config.has_external_manager() {
        return None;
    }
    match read_nodes(&config.work_file(WorkFile::DiscoveredNodes)) {
        Ok(nodes) => {
            config.replace_nodes(&nodes);
            None
        }
        Err(text) => Some(Note { place: None, text }),
    }
}

/// Reads the discovered nodes; none if there is no file yet.
///
/// # Errors
/// The reason why the file cannot be used.
pub fn read_nodes(path: &Path) -> Result<Vec<DiscoveredNode>, String> {
    let unusable = |why: String| format!("file {} is ignored: {why}", path.display());
    match state_file::read(path, MAX_FILE_SIZE) {
        Ok(bytes) => stored::from_json(&bytes).map_err(|error| unusable(error.to_string())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(unusable(error.to_string())),
    }
}

/// Replaces the file.
///
/// # Errors
/// The file cannot be written.
pub fn write_nodes(path: &Path, nodes: &[DiscoveredNode]) -> io::Result<()> {
    file::replace_durably(path, &serde_json::to_vec_pretty(nodes)?, 0o644)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::config::load;

    fn node(id: NodeId, name: &str, host: &str) -> DiscoveredNode {
        let name = name.to_owned();
        let host = host.to_owned();
        DiscoveredNode { id, name, host, port: 5433, takes_reads: true, is_gone: false }
    }

    fn hosts(config: &Config) -> Vec<(NodeId, String)> {
        config.backends().into_iter().map(|backend| (backend.id, backend.hostname)).collect()
    }

    #[test]
    fn discovered_nodes_replace_configured_ones() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("p.conf");
        let text = format!(
            "backend_discovery = patroni\nbackend_discovery_addresses = 'a:8008'\nwork_dir = '{}'\n\
             backend_hostname0 = 'old'\nbackend_weight1 = 3\nbackend_weight2 = 3\n",
            dir.path().display()
        );
        std::fs::write(&path, &text).unwrap();
        let config = load(&path).unwrap().config;
        assert_eq!(hosts(&config), [(0, "old".to_owned())], "before the first answer");
        let gone = DiscoveredNode { is_gone: true, ..node(3, "d", "hostd") };
        let silent = DiscoveredNode { takes_reads: false, ..node(2, "c", "hostc") };
        write_nodes(&config.work_file(WorkFile::DiscoveredNodes), &[node(1, "b", "hostb"), silent, gone])
            .unwrap();
        let config = load(&path).unwrap().config;
        assert_eq!(hosts(&config), [(1, "hostb".to_owned()), (2, "hostc".to_owned())]);
        let backends = config.backends();
        assert_eq!((backends[0].port, backends[0].weight, backends[1].weight), (5433, 3.0, 0.0));
        assert_eq!(backends[0].application_name, "b");
        std::fs::write(&path, text.replace("= patroni", "= off")).unwrap();
        assert_eq!(hosts(&load(&path).unwrap().config), [(0, "old".to_owned())]);
    }

    #[test]
    fn file_that_others_can_write_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nodes");
        assert_eq!(read_nodes(&path), Ok(Vec::new()));
        write_nodes(&path, &[node(0, "a", "h")]).unwrap();
        assert_eq!(read_nodes(&path), Ok(vec![node(0, "a", "h")]));
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o666)).unwrap();
        assert!(read_nodes(&path).unwrap_err().ends_with("is ignored: another user can write it"));
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        std::fs::write(&path, "[").unwrap();
        let error = read_nodes(&path).unwrap_err();
        assert!(error.contains("is ignored: EOF while parsing a list"), "{error}");
    }
}
