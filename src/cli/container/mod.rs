//! `--container DIR`: start in a container image, configured by the environment variables of both image families of
//! pgpool-II. Writes ordinary configuration files, and does not depend on the server.

mod bitnami;
mod files;
mod parameters;
#[cfg(test)]
mod tests;
mod variables;

use std::path::Path;

use super::arguments::Arguments;
use files::{Files, Places};
use variables::Variables;

/// Writes the configuration files into `directory`, and makes the server use them. The sockets and state files of the
/// server are there, too. Returns all mistakes in the variables.
pub(super) fn configure(directory: &Path, arguments: &mut Arguments) -> Result<(), Vec<String>> {
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.to_string_lossy().into_owned())));
    let mut variables = Variables::new(environment);
    let files = describe(&mut variables, directory)?;
    for name in variables.unknown() {
        eprintln!("WARNING:  environment variable {name} is unknown and has no effect");
    }
    let places = Places::new(directory);
    files
        .write(&places)
        .map_err(|error| vec![format!("could not write to \"{}\": {error}", directory.display())])?;
    arguments.foreground = true;
    arguments.discard_status |= variables.switch("PGPOOL_DISCARD_STATUS", true);
    arguments.config_path = Some(places.config);
    arguments.hba_path = Some(places.hba);
    arguments.pcp_path = Some(places.pcp);
    Ok(())
}

/// Translates the variables.
fn describe(variables: &mut Variables, directory: &Path) -> Result<Files, Vec<String>> {
    let mut files = match variables.names(parameters::PREFIX).is_empty() {
        true => bitnami::files(variables),
        false => parameters::files(variables),
    };
    let directory = directory.to_string_lossy();
    let pid_file = format!("{directory}/pgpool.pid");
    let defaults = [
        ("unix_socket_directories", &*directory),
        ("pcp_socket_dir", &directory),
        ("work_dir", &directory),
        ("pid_file_name", &pid_file),
        ("rest_api_trust_local", "off"),
    ];
    let defaults = defaults.map(|(name, value)| (name.to_owned(), value.to_owned()));
    // Before the settings of the variables, which may replace them.
    files.settings.splice(0..0, defaults);
    let mut mistakes = std::mem::take(&mut variables.mistakes);
    mistakes.extend(files.mistakes());
    if mistakes.is_empty() { Ok(files) } else { Err(mistakes) }
}
