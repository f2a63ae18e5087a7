//! Checks a configuration without starting it, for `-t` and `bctl doctor`.
//!
//! | File | Question |
//! |---|---|
//! | `permissions.rs` | Can the user of the service use the configured files and directories? |
//! | `script_files.rs` | Can the configured commands run? |
//! | `stored_files.rs` | Does `work_dir` have files that this version must not use? A start asks that, too. |

mod permissions;
mod script_files;
mod stored_files;

use super::config_files::{AccessConfigError, load_access_config, missing_file_warnings};
use super::launch::{Launch, files};
use state::config::Config;

pub(crate) use permissions::check_readable;
pub use permissions::{FileProblem, check_files};
pub use script_files::{ScriptFault, ScriptProblem, check_script_files};
pub(super) use stored_files::find_problems as find_stored_file_problems;

/// Checks the files that the configuration names, as a start does. Returns warnings.
///
/// # Errors
/// The first problem.
pub fn check(launch: &Launch, config: &Config) -> Result<Vec<String>, AccessConfigError> {
    let files = files(launch, config);
    load_access_config(&files, config)?;
    Ok(missing_file_warnings(&files, config))
}

/// Problems in the files of the further clusters. Each text begins with the name of its cluster.
#[derive(Default)]
pub struct ClusterProblems {
    /// One text for each cluster that rejects its files.
    pub rejections: Vec<String>,
    /// Warnings about files that are used nevertheless.
    pub warnings: Vec<String>,
}

/// Checks the files of the further clusters, as their start does.
pub fn check_clusters(launch: &Launch, main: &Config) -> ClusterProblems {
    let mut problems = ClusterProblems::default();
    if !main.has_gateway() {
        return problems;
    }
    for name in main.further_clusters() {
        let rejection = match main.load_cluster(name) {
            Ok(loaded) => {
                problems
                    .warnings
                    .extend(loaded.notes.iter().map(|note| format!("cluster \"{name}\": {note}")));
                check(&launch.of_cluster(main, name), &loaded.config).err().map(|error| error.to_string())
            }
            Err(rejected) => Some(rejected.summary()),
        };
        problems.rejections.extend(rejection.map(|text| format!("cluster \"{name}\": {text}")));
    }
    problems
}
