//! `--container DIR`: start in a container image, configured by the environment variables of both image families of
//! pgpool-II. Writes ordinary configuration files, and does not depend on the server.

mod bitnami;
mod files;
mod parameters;
mod password_files;
#[cfg(test)]
mod tests;
mod url;
mod variables;

use std::path::Path;
use std::sync::Arc;

use super::arguments::{Action, Arguments};
use daemon::supervisor::DerivedFiles;
use files::{Files, Places};
use password_files::PasswordFiles;
use variables::Variables;

/// Writes the configuration files into `directory`, and makes the server use them. The sockets and state files of the
/// server are there, too. Returns what keeps the files current, or all mistakes in the variables.
///
/// With URLs, it only completes the arguments.
pub(super) fn configure(
    directory: &Path,
    arguments: &mut Arguments,
) -> Result<Option<Arc<dyn DerivedFiles>>, Vec<String>> {
    let mut variables = environment();
    if !arguments.init.has_urls() {
        arguments.init.urls = url::find(&mut variables);
        arguments.init.url_file = url::file(&mut variables);
    }
    if arguments.init.has_urls() {
        arguments.action = Action::Serve;
        url::complete(&mut arguments.init, &mut variables, directory);
        for name in variables.unknown() {
            eprintln!("WARNING:  environment variable {name} has no effect with a URL");
        }
        return if variables.mistakes.is_empty() { Ok(None) } else { Err(variables.mistakes) };
    }
    if variables.names("PGPOOL_").is_empty() {
        variables.mistakes.push(
            "no server is named: set DATABASE_URL to postgres://USER:PASSWORD@HOST/DATABASE".to_owned(),
        );
    }
    let password_files = PasswordFiles::watch(&variables, directory);
    let files = describe(&mut variables, directory)?;
    for name in variables.unknown() {
        eprintln!("WARNING:  environment variable {name} is unknown and has no effect");
    }
    let places = Places::new(directory);
    write(&files, directory)?;
    arguments.foreground = true;
    arguments.discard_status |= variables.switch("PGPOOL_DISCARD_STATUS", true);
    arguments.config_path = Some(places.config);
    arguments.hba_path = Some(places.hba);
    arguments.pcp_path = Some(places.pcp);
    Ok(password_files.map(|it| Arc::new(it) as _))
}

fn environment() -> Variables {
    Variables::new(
        std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.to_string_lossy().into_owned()))
        }),
    )
}

fn write(files: &Files, directory: &Path) -> Result<(), Vec<String>> {
    let failed = |error| vec![format!("could not write to \"{}\": {error}", directory.display())];
    files.write(&Places::new(directory)).map_err(failed)
}

/// Translates the variables.
fn describe(variables: &mut Variables, directory: &Path) -> Result<Files, Vec<String>> {
    let has_parameters = !variables.names(parameters::PREFIX).is_empty();
    let mut files = if !has_parameters || variables.plain(bitnami::NODES).is_some() {
        bitnami::files(variables)
    } else {
        parameters::files(variables)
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
