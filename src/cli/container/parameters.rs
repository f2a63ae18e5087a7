//! Variables of the image `pgpool/pgpool`: `PGPOOL_PARAMS_NAME` sets the parameter `name`. Their description:
//! <https://github.com/pgpool/pgpool2_on_k8s/blob/master/docs/index.md>.

use std::path::Path;

use zeroize::Zeroizing;

use super::files::Files;
use super::variables::Variables;

pub(super) const PREFIX: &str = "PGPOOL_PARAMS_";
pub(super) const FIRST_HOST: &str = "PGPOOL_PARAMS_BACKEND_HOSTNAME0";

/// Selects a profile for both image families. Without it, the variables of pgpool-II give the behaviour of pgpool-II.
pub(super) const PROFILE: &str = "PGPOOL_PARAMS_PROFILE";

/// Directory with files of the user, which replace the variables.
const VOLUME: &str = "/config";

pub(super) fn files(variables: &mut Variables) -> Files {
    let mut files = Files::default();
    files.set("listen_addresses", "*");
    files.base = own_file(variables, "pgpool.conf");
    files.own_rules = own_file(variables, "pool_hba.conf");
    if files.base.is_none() {
        variables.required(FIRST_HOST);
    }
    set_parameters(variables, &mut files);
    let is_recommended =
        variables.plain(PROFILE).is_some_and(|name| name.eq_ignore_ascii_case("recommended"));
    let may_check = files.base.is_some() || files.has("sr_check_user") || files.has("health_check_user");
    // The original image checks nothing. Without checks, a detached server would never return.
    if !is_recommended || !may_check {
        files.set_default("sr_check_period", "0");
        files.set_default("health_check_period", "0");
        files.set_default("failover_on_backend_error", "off");
    }
    set_certificate(variables, &mut files);
    set_users(variables, &mut files);
    for variable in
        ["PGPOOL_INSTALL_DIR", "PGPOOL_PASSWORD_ENCRYPTION_METHOD", "PGPOOL_SKIP_PASSWORD_ENCRYPTION"]
    {
        variables.get(variable);
    }
    files
}

/// Returns the path of a file that the user has mounted.
pub(super) fn own_file(variables: &mut Variables, name: &str) -> Option<String> {
    let volume = variables.get("PGPOOL_CONF_VOLUME").unwrap_or_else(|| VOLUME.to_owned());
    let path = format!("{volume}/{name}");
    Path::new(&path).is_file().then_some(path)
}

/// Sets the parameters that have a variable.
pub(super) fn set_parameters(variables: &mut Variables, files: &mut Files) {
    for variable in variables.names(PREFIX) {
        if let Some(value) = variables.plain(&variable) {
            files.set(&variable.trim_start_matches(PREFIX).to_ascii_lowercase(), value);
        }
    }
    // Other empty variables count as not set, but this is the only way to turn the lookup off.
    if variables.is_empty("PGPOOL_PARAMS_AUTH_QUERY") {
        files.set("auth_query", "");
    }
}

/// Uses the mounted certificate, if there is one.
pub(super) fn set_certificate(variables: &mut Variables, files: &mut Files) {
    if let (Some(certificate), Some(key)) =
        (own_file(variables, "tls/tls.crt"), own_file(variables, "tls/tls.key"))
    {
        files.set("ssl", "on");
        files.set("ssl_cert", certificate);
        files.set("ssl_key", key);
    }
}

/// Returns the login for the dashboard and the PCP tools.
pub(super) fn administrator(variables: &mut Variables) -> Option<(String, Zeroizing<String>)> {
    let name = variables.get("PGPOOL_PCP_USER")?;
    if name.contains(':') {
        variables.mistakes.push("PGPOOL_PCP_USER: the name must not contain a colon".to_owned());
    }
    Some((name, variables.required("PGPOOL_PCP_PASSWORD").into()))
}

/// Each pair `X_USERNAME` and `X_PASSWORD` is a user of PostgreSQL.
fn set_users(variables: &mut Variables, files: &mut Files) {
    for variable in variables.names_ending("_USERNAME") {
        let prefix = variable.trim_end_matches("_USERNAME");
        let password = format!("{prefix}_PASSWORD");
        if let (Some(name), Some(password)) = (variables.get(&variable), variables.get(&password)) {
            files.user(name, password);
        }
    }
    files.administrator = administrator(variables);
    if variables.switch("PGPOOL_ENABLE_POOL_PASSWD", true) {
        files.set("enable_pool_hba", "on");
        files.rules = ["local all all trust", "host all all all scram-sha-256"].map(str::to_owned).into();
    } else {
        files.set("pool_passwd", "");
        files.set("enable_pool_hba", "off");
        files.set("allow_clear_text_frontend_auth", "on");
    }
}
