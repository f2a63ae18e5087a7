//! Runs the user's scripts in `/docker-entrypoint-initdb.d`, which is how users are added to Bitnami's image.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::variables::Variables;

const DIRECTORY: &str = "/docker-entrypoint-initdb.d";

/// Runs the scripts in its arguments. Those that are not executable are sourced, so they share the variables of this
/// shell. As in Bitnami's image, the shell is bash, and the first failing command ends it.
const RUNNER: &str = r#"set -e -o pipefail
for script; do
    echo "running $script" >&2
    if [ -x "$script" ]; then "$script"; else . "$script"; fi
done"#;

/// The directory of the scripts, which need not exist.
pub(super) struct StartScripts(PathBuf);

impl StartScripts {
    pub(super) fn new(variables: &mut Variables) -> StartScripts {
        StartScripts(variables.plain("PGPOOL_INITSCRIPTS_DIR").unwrap_or_else(|| DIRECTORY.to_owned()).into())
    }

    /// Runs all `*.sh` files in the order of their paths, with `paths` as further environment variables.
    pub(super) fn run(&self, paths: &[(&str, &Path)]) -> Result<(), String> {
        let directory = self.0.display();
        let mut scripts = Vec::new();
        find(&self.0, &mut scripts).map_err(|error| format!("could not read \"{directory}\": {error}"))?;
        if scripts.is_empty() {
            return Ok(());
        }
        scripts.sort_by(|one, other| one.as_os_str().cmp(other.as_os_str()));
        let mut bash = Command::new("bash");
        bash.args(["-c", RUNNER, "bash"]).args(scripts).envs(paths.iter().copied());
        let status =
            bash.status().map_err(|error| format!("could not run bash for the start scripts: {error}"))?;
        if status.success() {
            Ok(())
        } else {
            Err(format!("a start script in \"{directory}\" failed ({status})"))
        }
    }
}

/// Also searches subdirectories, where Helm charts mount the scripts of a Secret.
fn find(directory: &Path, scripts: &mut Vec<PathBuf>) -> io::Result<()> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let path = entry.path();
        // A volume of Kubernetes shows each file again below `..data` and `..TIMESTAMP`. It must run only once.
        if entry.file_name().to_string_lossy().starts_with("..") {
            continue;
        }
        if path.is_dir() {
            find(&path, scripts)?;
        } else if path.extension().is_some_and(|extension| extension == "sh") {
            scripts.push(path);
        }
    }
    Ok(())
}
