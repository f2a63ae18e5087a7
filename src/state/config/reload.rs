//! Reload of the configuration: applies the changes that need no restart, and names the others.
//!
//! Defaults follow the running values of the parameters that need a restart (`written.rs`), so no reload applies half of a profile.

use std::path::Path;

use schemars::JsonSchema;
use serde::Serialize;

use super::lines::unreadable;
use super::load::{self, Loaded};
use super::param::{Change, Param};
use super::table::PARAMETERS;
use super::{Config, InvalidConfig, Note, discovered, show};
use crate::shm::NodeAddresses;
use base::sys::command_user::read_config;

/// Parameters that name the server of a node.
const SERVER_PARAMETERS: [&str; 3] = ["backend_hostname", "backend_port", "backend_data_directory"];

/// Result of a reload.
#[derive(Debug)]
pub struct Reloaded {
    /// Running configuration with the changes that could be applied.
    pub config: Config,
    /// Warnings about the files.
    pub notes: Vec<Note>,
    /// Names of the changed parameters, with the node number if any.
    pub changed: Vec<String>,
    /// Names of the parameters that need a restart for their new value.
    pub needs_restart: Vec<String>,
}

impl Config {
    /// Returns the addresses of the nodes.
    pub fn node_addresses(&self) -> NodeAddresses {
        self.backends().into_iter().map(|backend| (backend.id, backend.address())).collect()
    }
}

/// Reads the configuration again. A missing file is an error here: defaults would interrupt the service.
///
/// # Errors
/// The file cannot be read, or the configuration is invalid.
pub fn reload(running: &Config, path: &Path) -> Result<Reloaded, InvalidConfig> {
    if let Err(error) = read_config(path) {
        return Err(unreadable(path, &error).into());
    }
    let loaded = load::load(path)?;
    let lacks_gateway = running.cluster.is_none() && loaded.config.cluster.is_some();
    let mut reloaded = merge(running, loaded);
    if lacks_gateway {
        // The table applies all the same: in an upgrade, the old program must give up the names that have moved.
        let text = "the names of further clusters are refused until pgbalancer --upgrade, or a restart";
        reloaded.notes.push(Note { place: None, text: text.to_owned() });
        reloaded.needs_restart.push("database_cluster".to_owned());
    }
    Ok(reloaded)
}

fn merge(running: &Config, loaded: Loaded) -> Reloaded {
    let Loaded { config: restarted, mut notes, written, .. } = loaded;
    let awaits_restart = differing(running, &restarted).iter().any(|(param, _)| param.change == Change::Init);
    let next = if awaits_restart {
        let mut next = written.complete_until_restart(running);
        // The discovered nodes are in the running `work_dir`.
        notes.extend(discovered::apply(&mut next));
        next
    } else {
        restarted.clone()
    };
    if restarted.profile != running.profile {
        let text = format!(
            "profile = {} needs a restart; until then, all defaults are those of profile = {}",
            restarted.profile.word(),
            running.profile.word()
        );
        notes.push(Note { place: written.place("profile").cloned(), text });
    }

    let mut config = Config {
        names_clear_text_auth: next.names_clear_text_auth,
        follows_instances: next.follows_instances,
        ..running.clone()
    };
    let mut changed = Vec::new();
    for (param, id) in differing(running, &next) {
        let must_wait = match id {
            Some(id) => is_bound_to_server(param, id, running, &next),
            None => is_left_to_new_profile(param, running, &next, &restarted),
        };
        if must_wait {
            continue;
        }
        let value = match id {
            Some(id) => node_value(&next, param, id),
            None => Some((param.field)(&next).get(None)),
        };
        (param.field_mut)(&mut config).set(id, value);
        changed.push(param.name_of(id));
    }
    config.has_commit_readers = config.shares_writes();
    let needs_restart =
        differing(&config, &restarted).into_iter().map(|(param, id)| param.name_of(id)).collect();
    Reloaded { config, notes, changed, needs_restart }
}

/// True for the address of a node that must keep its server until the restart.
fn is_bound_to_server(param: &Param, id: usize, running: &Config, next: &Config) -> bool {
    if next.has_external_manager() || !SERVER_PARAMETERS.contains(&param.name) {
        return false;
    }
    let has_node = |config: &Config| config.backends().iter().any(|backend| backend.id == id);
    // Without any backend, no client could connect. Replicated sessions cannot move to another server.
    has_node(running)
        && (next.backends().is_empty() || (running.backend_clustering_mode.replicates() && has_node(next)))
}

/// True if the line of a parameter was removed together with a change of the profile.
///
/// Whoever adds the recommended profile may drop `enable_pool_hba = on`, which that profile includes. The default of the running
/// profile would then turn the rules off until the restart, so the parameter keeps its value.
fn is_left_to_new_profile(param: &Param, running: &Config, next: &Config, restarted: &Config) -> bool {
    let value = |config: &Config| (param.field)(config).get(None);
    param.spec.recommended.is_some()
        && value(next) != value(restarted)
        && value(running) != param.default_in(running)
}

/// Parameter with a value in the configuration file that is not in force.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct PendingChange {
    /// Parameter name.
    pub name: String,
    /// Current value; secrets are shown as `*****`.
    pub value: String,
    /// Value in the file.
    pub new_value: String,
    /// True if a restart is needed; otherwise a reload is enough.
    pub needs_restart: bool,
}

/// Reads the configuration file, and returns its values that are not in force.
///
/// # Errors
/// The file cannot be read, or the configuration is invalid.
pub fn pending_changes(
    running: &Config,
    path: &Path,
    is_privileged: bool,
) -> Result<Vec<PendingChange>, InvalidConfig> {
    read_config(path).map_err(|error| unreadable(path, &error))?;
    let loaded = load::load(path)?;
    let new = loaded.config.clone();
    let needs_restart = merge(running, loaded).needs_restart;
    let seen = running.as_seen_by(is_privileged);
    let new_seen = new.as_seen_by(is_privileged);
    let pending = |(param, id): (&Param, Option<usize>)| PendingChange {
        name: param.name_of(id),
        value: show::shown(&seen, param, id),
        new_value: show::shown(&new_seen, param, id),
        needs_restart: needs_restart.contains(&param.name_of(id)),
    };
    Ok(differing(running, &new).into_iter().map(pending).collect())
}

/// Returns the parameters in which two configurations differ, with the node number for values per node.
pub(super) fn differing(one: &Config, other: &Config) -> Vec<(&'static Param, Option<usize>)> {
    let mut found = Vec::new();
    for param in PARAMETERS {
        let first = (param.field)(one);
        let second = (param.field)(other);
        if first.get(None) != second.get(None) {
            found.push((param, None));
        }
        let mut ids = [first.ids(), second.ids()].concat();
        ids.sort_unstable();
        ids.dedup();
        let differ =
            ids.into_iter().filter(|id| node_value(one, param, *id) != node_value(other, param, *id));
        found.extend(differ.map(|id| (param, Some(id))));
    }
    found
}

/// Returns the value that overrides the common one for a node.
fn node_value(config: &Config, param: &Param, id: usize) -> Option<super::value::Value> {
    let field = (param.field)(config);
    field.has_own(id).then(|| field.get(Some(id)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;

    fn parse(text: &str) -> Loaded {
        load::parse_text(text, Path::new("p.conf"), &|_| Err(io::ErrorKind::NotFound.into())).unwrap()
    }

    const RUNNING: &str = "port = 5000\nlog_connections = off\nhealth_check_period = 5\n\
        backend_hostname0 = 'a'\nbackend_port0 = 5432\nbackend_weight0 = 1\n\
        backend_hostname1 = 'b'\nbackend_port1 = 5432\nhealth_check_period1 = 7\n";

    #[test]
    fn changes_are_applied_or_reported_for_restart() {
        let running = parse(RUNNING).config;
        let new = parse(
            "port = 6000\nlog_connections = on\nhealth_check_period = 6\n\
             backend_hostname0 = 'z'\nbackend_port0 = 5433\nbackend_weight0 = 3\nbackend_data_directory0 = '/d'\n\
             backend_hostname1 = 'b'\nbackend_port1 = 5432\n\
             backend_hostname2 = 'c'\nbackend_port2 = 5432\nssl = on\nmax_pool = 4\n",
        );
        let result = merge(&running, new);
        assert_eq!(result.needs_restart, ["port", "ssl"]);
        assert_eq!(
            result.changed,
            [
                "backend_hostname0",
                "backend_hostname2",
                "backend_port0",
                "backend_port2",
                "backend_weight0",
                "backend_data_directory0",
                "log_connections",
                "health_check_period",
                "health_check_period1"
            ]
        );
        let config = result.config;
        assert_eq!((config.port, config.log_connections, config.ssl), (5000, true, false));
        assert_eq!(
            [0, 1].map(|id| config.health_check_period.get(id).map(|time| time.as_secs())),
            [Some(6); 2]
        );
        let backends = config.backends();
        assert_eq!(backends.len(), 3);
        assert_eq!((backends[0].hostname.as_str(), backends[0].port, backends[0].weight), ("z", 5433, 3.0));
        assert_eq!(backends[2].hostname, "c");
    }

    #[test]
    fn defaults_follow_the_running_profile() {
        let with_profile = format!("{RUNNING}profile = recommended\n");
        for (old, new) in [(RUNNING, with_profile.as_str()), (with_profile.as_str(), RUNNING)] {
            let result = merge(&parse(old).config, parse(&format!("{new}sr_check_user = ann")));
            assert_eq!(result.config, parse(&format!("{old}sr_check_user = ann")).config);
            for name in ["profile", "pool_mode", "default_pool_size", "enable_pool_hba"] {
                assert!(
                    result.needs_restart.iter().any(|it| it == name),
                    "{name}: {:?}",
                    result.needs_restart
                );
            }
            assert!(
                result.notes.iter().any(|note| note.text.contains("needs a restart")),
                "{:?}",
                result.notes
            );
        }
    }

    #[test]
    fn line_that_is_left_to_the_new_profile_keeps_its_value() {
        let running = parse("enable_pool_hba = on\ndefault_pool_size = 10\nlog_connections = on").config;
        let result = merge(&running, parse("profile = recommended\nauth_query = 'SELECT $1'\nauth_user = a"));
        assert_eq!(result.changed, ["auth_user", "auth_query", "log_connections"]);
        assert!(result.config.enable_pool_hba && result.config.default_pool_size == 10);
        let result =
            merge(&running, parse("profile = recommended\nauth_query = 'SELECT $1'\nsr_check_user = a"));
        assert_eq!(result.config.auth_query, "", "it has no user yet");
    }

    #[test]
    fn other_instances_are_followed_as_in_the_running_clustering_mode() {
        let running = parse("profile = recommended").config;
        let result = merge(&running, parse("profile = recommended\nbackend_clustering_mode = raw"));
        assert!(result.config.follows_instances);
    }

    #[test]
    fn discovered_nodes_stay_while_a_new_work_dir_waits() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("p.conf");
        let write = |work_dir: &Path| {
            let discovery = "backend_discovery = patroni\nbackend_discovery_addresses = a";
            std::fs::write(&path, format!("{RUNNING}{discovery}\nwork_dir = '{}'", work_dir.display()))
                .unwrap();
        };
        write(dir.path());
        let file = load::load(&path).unwrap().config.work_file(crate::config::WorkFile::DiscoveredNodes);
        let node = serde_json::from_str(r#"{"id": 0, "name": "n", "host": "found", "port": 1}"#).unwrap();
        discovered::write_nodes(&file, &[node]).unwrap();
        let running = load::load(&path).unwrap().config;
        write(&dir.path().join("other"));
        assert_eq!(reload(&running, &path).unwrap().config.backend_hostname.get(0), "found");
    }

    #[test]
    fn replicated_node_keeps_its_address() {
        let text = format!("{RUNNING}backend_clustering_mode = 'native_replication'\n");
        let result = merge(&parse(&text).config, parse(&text.replace("port0 = 5432", "port0 = 5433")));
        assert_eq!(result.needs_restart, ["backend_port0"]);
    }

    #[test]
    fn unchanged_file_changes_nothing() {
        let running = parse(RUNNING).config;
        let result = merge(&running, parse(RUNNING));
        assert!(result.changed.is_empty() && result.needs_restart.is_empty());
        assert_eq!(result.config, running);
    }

    #[test]
    fn backend_without_lines_is_removed() {
        let running = parse(RUNNING).config;
        let result =
            merge(&running, parse(&RUNNING.replace("backend_hostname1 = 'b'\nbackend_port1 = 5432\n", "")));
        assert!(result.needs_restart.is_empty(), "{:?}", result.needs_restart);
        assert_eq!(result.config.backends().iter().map(|backend| backend.id).collect::<Vec<_>>(), [0]);
        // Its number can be given to another server.
        let result = merge(&result.config, parse(&RUNNING.replace("hostname1 = 'b'", "hostname1 = 'c'")));
        assert_eq!(result.config.backends()[1].hostname, "c");
        let none = parse("port = 5000\nlog_connections = off\nhealth_check_period = 5\n");
        assert_eq!(merge(&running, none).config.backends().len(), 2, "the last ones stay");
    }

    #[test]
    fn missing_or_invalid_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("p.conf");
        let errors = reload(&Config::default(), &path).err().unwrap().errors;
        assert!(errors[0].text.contains("cannot read"), "{errors:?}");
        std::fs::write(&path, "port = x\n").unwrap();
        let errors = reload(&Config::default(), &path).err().unwrap().errors;
        assert!(errors[0].text.contains("\"x\" is not a whole number"), "{errors:?}");
        std::fs::write(&path, "log_statement = on\n").unwrap();
        let running = load::load(&path).unwrap().config;
        assert!(reload(&running, &path).is_ok_and(|result| result.changed.is_empty()));
    }
}
