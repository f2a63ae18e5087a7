//! `DATABASE_URL`: the container runs `pgbalancer URL` for clients on other hosts.

use std::path::{Path, PathBuf};

use super::variables::Variables;
use super::{bitnami, parameters, pgbouncer};
use crate::init::{Options, Url};
use auth::password::Password;

const URL: &str = "DATABASE_URL";
const PORT: &str = "5432";

/// Admits clients without TLS, for a private network.
const ALLOW_PLAINTEXT: &str = "PGBALANCER_ALLOW_PLAINTEXT";

/// Returns the URLs of the variable, unless the servers are named in another way.
///
/// A deployment of pgpool-II may share its variables with an application, whose URL leads to this container.
pub(super) fn find(variables: &mut Variables) -> Vec<Url> {
    let has_servers =
        [bitnami::NODES, parameters::FIRST_HOST].iter().any(|name| !variables.names(name).is_empty());
    if has_servers || parameters::own_file(variables, "pgpool.conf").is_some() {
        return Vec::new();
    }
    variables.plain(URL).or_else(|| variables.lines(URL)).map(|text| Url::split(&text)).unwrap_or_default()
}

/// Returns the file that has the URLs, unless the variable itself has them.
pub(super) fn file(variables: &mut Variables) -> Option<PathBuf> {
    let path = variables.plain(&format!("{URL}_FILE"))?;
    if variables.plain(URL).is_some() {
        return None;
    }
    Some(PathBuf::from(path))
}

/// Adds the defaults of the image, the variables and the mounted files. The command line overrides them.
pub(super) fn complete(options: &mut Options, variables: &mut Variables, directory: &Path) {
    options.own_rules = parameters::own_file(variables, "pool_hba.conf").map(PathBuf::from);
    let defaults = [
        ("listen_addresses", "*"),
        ("port", PORT),
        ("unix_socket_directories", &directory.to_string_lossy()),
        ("rest_api_trust_local", "off"),
    ];
    let mut settings = Vec::from(defaults.map(|(name, value)| (name.to_owned(), value.to_owned())));
    settings.extend(pgbouncer::read(variables, options));
    settings.extend(parameters::settings(variables));
    if let Some(certificate) = parameters::mounted_certificate(variables) {
        settings.push(("ssl".to_owned(), "on".to_owned()));
        settings.extend(certificate);
    }
    settings.extend(options.listen.take().map(|addresses| ("listen_addresses".to_owned(), addresses)));
    settings.extend(options.port.take().map(|port| ("port".to_owned(), port.to_string())));
    options.settings.splice(0..0, settings.iter().map(|(name, value)| format!("{name}={value}")));
    pgbouncer::refuse_resets_between_transactions(variables, options);
    options.administrator =
        parameters::administrator(variables).map(|(name, password)| (name, Password::new(password)));
    options.allows_plaintext = variables.switch(ALLOW_PLAINTEXT, false);
    if options.allows_plaintext {
        variables.warnings.push(match &options.own_rules {
            Some(file) => {
                format!("{ALLOW_PLAINTEXT} has no effect, because {} has the rules", file.display())
            }
            None => format!(
                "{ALLOW_PLAINTEXT} is set: passwords and data of clients may cross the network unencrypted"
            ),
        });
    }
}
