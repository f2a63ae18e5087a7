//! `--container DIR`: start in a container image, configured by the environment variables and mounted files of the
//! images `bitnami/pgpool` and `pgpool/pgpool`, or by `DATABASE_URL`.
//!
//! A start has three steps, in the order of Bitnami's image: write ordinary configuration files, run the user's start
//! scripts, which may change those files, and start the server. This module does not depend on the server.

mod bitnami;
mod files;
mod parameters;
mod password_files;
mod pgbouncer;
mod start_scripts;
#[cfg(test)]
mod tests;
mod url;
mod variables;

use std::path::Path;
use std::sync::Arc;

use super::arguments::{Action, Arguments};
use daemon::supervisor::DerivedFiles;
use files::Files;
use password_files::PasswordFiles;
use start_scripts::StartScripts;
use variables::Variables;

/// Writes the configuration files, runs the start scripts, and makes the server use the files. The sockets and state
/// files of the server are in `directory`. Returns what keeps the files current, or all mistakes in the variables.
///
/// With URLs, it writes nothing, and only completes the arguments.
pub(super) fn configure(
    directory: &Path,
    arguments: &mut Arguments,
) -> Result<Option<Arc<dyn DerivedFiles>>, Vec<String>> {
    let mut variables = environment();
    let scripts = StartScripts::new(&mut variables);
    if !arguments.init.has_urls() {
        arguments.init.urls = url::find(&mut variables);
        arguments.init.url_file = url::file(&mut variables);
    }
    if arguments.init.has_urls() {
        arguments.action = Action::Serve;
        url::complete(&mut arguments.init, &mut variables, directory);
        print_warnings(&variables, "has no effect with a URL");
        if !variables.mistakes.is_empty() {
            return Err(variables.mistakes);
        }
        scripts.run(&[]).map_err(|error| vec![error])?;
        return Ok(None);
    }
    let sources = password_files::sources(&variables);
    let files = describe(&mut variables, directory)?;
    arguments.discard_status |= variables.switch("PGPOOL_DISCARD_STATUS", true);
    files.write(&mut variables.warnings).map_err(|error| vec![error])?;
    print_warnings(&variables, "is unknown and has no effect");
    let places = &files.places;
    scripts.run(&places.as_variables()).map_err(|error| vec![error])?;
    arguments.foreground = true;
    arguments.config_path = Some(places.config.clone());
    arguments.hba_path = Some(places.hba.clone());
    arguments.pcp_path = Some(places.pcp.clone());
    if files.key.is_some() && arguments.key_path.is_none() {
        arguments.key_path = Some(places.key.clone());
    }
    Ok(sources.map(|sources| Arc::new(PasswordFiles::new(sources, files)) as _))
}

fn environment() -> Variables {
    Variables::new(
        std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.to_string_lossy().into_owned()))
        }),
    )
}

/// `about_unknown` completes the warning about each variable that nothing has read.
fn print_warnings(variables: &Variables, about_unknown: &str) {
    for warning in &variables.warnings {
        eprintln!("WARNING:  {warning}");
    }
    for name in variables.unknown() {
        eprintln!("WARNING:  environment variable {name} {about_unknown}");
    }
}

/// Translates the variables. Writes nothing.
fn describe(variables: &mut Variables, directory: &Path) -> Result<Files, Vec<String>> {
    let mut files = Files::new(directory);
    let is_bitnami = !variables.names(bitnami::NODES).is_empty();
    if is_bitnami {
        bitnami::read(variables, &mut files);
    } else if parameters::is_used(variables) {
        parameters::read(variables, &mut files);
    } else if variables.mistakes.is_empty() {
        return Err(vec![format!(
            "no server is named: set DATABASE_URL to postgres://USER:PASSWORD@HOST/DATABASE, set {} or {}, or mount \
             /config/pgpool.conf",
            bitnami::NODES,
            parameters::FIRST_HOST
        )]);
    }
    let mut mistakes = std::mem::take(&mut variables.mistakes);
    mistakes.extend(files.mistakes());
    if !mistakes.is_empty() {
        return Err(mistakes);
    }
    // The rest depends on values that may come from a variable, a mounted file, a file that it includes, or the profile.
    let config = files.effective_config()?;
    if !is_bitnami {
        parameters::complete(&config, variables, &mut files);
    }
    if !config.pool_passwd.is_empty() {
        files.places.passwords = config.path(&config.pool_passwd);
    }
    if let Some(file) = &files.own_rules
        && !config.enable_pool_hba
    {
        variables
            .warnings
            .push(format!("the rules in {file} have no effect, because enable_pool_hba is off"));
    }
    Ok(files)
}
