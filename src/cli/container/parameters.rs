//! Variables and mounted files of the image `pgpool/pgpool`: `PGPOOL_PARAMS_NAME` sets the parameter `name`. Their
//! description: <https://github.com/pgpool/pgpool2_on_k8s/blob/master/docs/index.md>.

use std::path::Path;

use zeroize::Zeroizing;

use super::files::Files;
use super::variables::Variables;
use auth::md5;
use base::sys::user_file;
use state::config::{Config, MAX_NAME, Profile};

const PREFIX: &str = "PGPOOL_PARAMS_";
pub(super) const FIRST_HOST: &str = "PGPOOL_PARAMS_BACKEND_HOSTNAME0";

/// Selects a profile for both image families. Without it, the variables of pgpool-II give the behaviour of pgpool-II.
pub(super) const PROFILE: &str = "PGPOOL_PARAMS_PROFILE";

const HAS_PASSWORDS: &str = "PGPOOL_ENABLE_POOL_PASSWD";

/// Directory with files of the user, which replace the variables.
const VOLUME: &str = "/config";

/// Parameters of a mounted pgpool.conf that no variable may switch off.
const PROTECTIONS: [&str; 4] = ["enable_pool_hba", "ssl", "health_check_period", "sr_check_period"];

/// True if the container is configured in the way of this image.
pub(super) fn is_used(variables: &mut Variables) -> bool {
    !variables.names(PREFIX).is_empty() || own_file(variables, "pgpool.conf").is_some()
}

/// Reads the variables, and finds the mounted files. [`complete`] must follow.
pub(super) fn read(variables: &mut Variables, files: &mut Files) {
    files.base = own_file(variables, "pgpool.conf");
    files.own_rules = own_file(variables, "pool_hba.conf");
    let settings = settings(variables);
    if let Some(file) = files.base.clone() {
        override_file(&file, settings, variables, files);
    } else {
        variables.required(FIRST_HOST);
        files.set_default("listen_addresses", "*");
        // The original would ignore these rules without a further variable, but nobody mounts them for that.
        if files.own_rules.is_some() {
            files.set_default("enable_pool_hba", "on");
        }
        files.settings.extend(settings);
    }
    reject_user(variables, files);
    let method = method(variables);
    set_logins(&method, variables, files);
    let certificate = mounted_certificate(variables);
    let has_certificate = certificate.is_some();
    files.settings.extend(certificate.into_iter().flatten());
    // As in the original, `ssl = on` makes the rules require TLS, while a mounted certificate alone only offers it. An
    // invalid configuration is reported later.
    let requires_tls = files.effective_config().is_ok_and(|config| config.ssl);
    let connection = if requires_tls { "hostssl" } else { "host" };
    files.rules = vec!["local all all trust".to_owned(), format!("{connection} all all all {method}")];
    if has_certificate {
        files.set("ssl", "on");
    }
    variables.get("PGPOOL_INSTALL_DIR");
}

/// Puts rules that refuse one role before the mounted rules.
///
/// Our Helm chart needs this for its role for checks, because Helm cannot read the name from its Secret. A rule with `@FILE` would
/// not do: it splits a name at blanks and commas, and then admits the role.
fn reject_user(variables: &mut Variables, files: &mut Files) {
    const VARIABLE: &str = "PGPOOL_REJECTED_USER";
    if files.own_rules.is_none() {
        return;
    }
    let Some(name) = variables.get(VARIABLE) else { return };
    // Even in quotes, a slash begins a regular expression. A longer name would not match, because logins are cut.
    if name.starts_with('/') || name.len() > MAX_NAME {
        variables
            .mistakes
            .push(format!("{VARIABLE}: the name must not begin with a slash or exceed {MAX_NAME} bytes"));
    }
    let name = name.replace('"', "\"\"");
    files.first_rules = format!("local all \"{name}\" reject\nhost all \"{name}\" all reject\n");
}

/// Applies the variables on top of a mounted pgpool.conf.
///
/// The original ignores them in this case, so a deployment can have forgotten ones. Therefore each one is logged, and
/// none can switch off the access rules or the checks of the file.
fn override_file(file: &str, settings: Vec<(String, String)>, variables: &mut Variables, files: &mut Files) {
    for (name, value) in settings {
        let variable = format!("environment variable {PREFIX}{}", name.to_ascii_uppercase());
        let without_node = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
        if PROTECTIONS.contains(&without_node) && is_off(&value) {
            variables.warnings.push(format!("{variable} is ignored: only {file} can switch off {name}"));
        } else {
            variables.warnings.push(format!("{variable} overrides {file}"));
            files.set(&name, value);
        }
    }
}

/// True for a switch that is off, and for a period of zero in any unit.
fn is_off(value: &str) -> bool {
    let value = value.trim().to_ascii_lowercase();
    let number = value.trim_end_matches(|letter: char| letter.is_ascii_alphabetic()).trim();
    number.parse() == Ok(0.0) || ["off", "false", "no"].iter().any(|word| word.starts_with(&value))
}

/// Adds what depends on the user's configuration, which is `config`: defaults for the checks, and a certificate.
pub(super) fn complete(config: &Config, variables: &mut Variables, files: &mut Files) {
    let has_check_user = !config.sr_check_user.is_empty() || !config.health_check_user.get(0).is_empty();
    if config.profile != Profile::Recommended || !has_check_user {
        // The original has this default even with a mounted file: without checks, a detached server would never return.
        files.set_default("failover_on_backend_error", "off");
        if files.base.is_none() {
            files.set_default("sr_check_period", "0");
            files.set_default("health_check_period", "0");
        }
    }
    // The original replaces whatever the file names, so a working deployment can name files that do not exist.
    let names = [&config.ssl_cert, &config.ssl_key];
    if config.ssl && !names.iter().all(|name| config.path(name).is_file()) {
        if names.iter().any(|name| !name.is_empty()) {
            let text = "ssl_cert or ssl_key names no existing file, so a self-signed certificate is used";
            variables.warnings.push(text.to_owned());
        }
        let [certificate, key] = files.places.certificate();
        files.set("ssl_cert", certificate.to_string_lossy());
        files.set("ssl_key", key.to_string_lossy());
        files.needs_certificate = true;
    }
}

/// Returns the path of a file that the user has mounted.
pub(super) fn own_file(variables: &mut Variables, name: &str) -> Option<String> {
    let volume = variables.get("PGPOOL_CONF_VOLUME").unwrap_or_else(|| VOLUME.to_owned());
    let path = format!("{volume}/{name}");
    Path::new(&path).is_file().then_some(path)
}

/// Returns the names and values of the parameters that have a variable.
pub(super) fn settings(variables: &mut Variables) -> Vec<(String, String)> {
    let mut settings = Vec::new();
    for variable in variables.names(PREFIX) {
        if let Some(value) = variables.plain(&variable) {
            settings.push((variable.trim_start_matches(PREFIX).to_ascii_lowercase(), value));
        }
    }
    // Other empty variables count as not set, but this is the only way to turn the lookup off.
    if variables.is_empty("PGPOOL_PARAMS_AUTH_QUERY") {
        settings.push(("auth_query".to_owned(), String::new()));
    }
    settings
}

/// Returns `ssl_cert` and `ssl_key` for the mounted certificate, if there is one.
pub(super) fn mounted_certificate(variables: &mut Variables) -> Option<[(String, String); 2]> {
    let certificate = own_file(variables, "tls/tls.crt")?;
    let key = own_file(variables, "tls/tls.key")?;
    Some([("ssl_cert".to_owned(), certificate), ("ssl_key".to_owned(), key)])
}

/// Returns the login for the dashboard and the PCP tools.
pub(super) fn administrator(variables: &mut Variables) -> Option<(String, Zeroizing<String>)> {
    let name = variables.get("PGPOOL_PCP_USER")?;
    if name.contains(':') {
        variables.mistakes.push("PGPOOL_PCP_USER: the name must not contain a colon".to_owned());
    }
    Some((name, variables.required("PGPOOL_PCP_PASSWORD").into()))
}

/// Returns the authentication method of the generated rules.
fn method(variables: &mut Variables) -> String {
    const METHOD: &str = "PGPOOL_PASSWORD_ENCRYPTION_METHOD";
    let method = variables.get(METHOD).unwrap_or_else(|| "scram-sha-256".to_owned());
    if !variables.switch(HAS_PASSWORDS, true) {
        return "password".to_owned();
    }
    if !["scram-sha-256", "md5"].contains(&method.as_str()) {
        variables.mistakes.push(format!("{METHOD}: must be scram-sha-256 or md5, not \"{method}\""));
    }
    method
}

/// Sets the administrator, and a user of PostgreSQL for each pair `X_USERNAME` and `X_PASSWORD`.
fn set_logins(method: &str, variables: &mut Variables, files: &mut Files) {
    let is_encoded = variables.switch("PGPOOL_SKIP_PASSWORD_ENCRYPTION", false);
    files.administrator = administrator(variables).map(|(name, password)| {
        (name, if is_encoded { password } else { md5::hex_digest(password.as_bytes(), b"") })
    });
    if method == "password" {
        require_tls(variables, files);
        return;
    }
    for variable in variables.names_ending("_USERNAME") {
        let prefix = variable.trim_end_matches("_USERNAME");
        let password = format!("{prefix}_PASSWORD");
        match (variables.get(&variable), variables.get(&password)) {
            (Some(name), Some(password)) if is_encoded => files.users.push((name, password.into())),
            (Some(name), Some(password)) => files.user(name, password),
            _ => {}
        }
    }
}

/// Without pool_passwd, clients send their passwords in clear text. As in the original, TLS must protect them.
fn require_tls(variables: &mut Variables, files: &mut Files) {
    files.set("ssl", "on");
    files.set("enable_pool_hba", "on");
    // A file that cannot be read is reported when it is copied.
    if let Some(file) = &files.own_rules
        && let Ok(rules) = user_file::read_text(Path::new(file))
        && !rules.lines().any(|line| line.trim_start().starts_with("hostssl"))
    {
        variables.mistakes.push(format!(
            "{file} has no hostssl line, but with {HAS_PASSWORDS}=false clients send their passwords in clear text"
        ));
    }
}
