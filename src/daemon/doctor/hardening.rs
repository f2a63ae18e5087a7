//! `bctl doctor --security`: the hardening list of doc/security.md.

use std::collections::BTreeSet;

use super::Problem;
use crate::supervisor::{self, Launch};
use auth::hba::{self, Method};
use base::sys::host::is_own_address;
use base::sys::state_file;
use state::config::{BackendSslmode, Config};

/// Shortest `wd_authkey`: 128 bits in hexadecimal. One recorded packet allows guesses without a limit.
const MIN_KEY_LENGTH: usize = 32;
/// A key with fewer different characters is not random.
const MIN_KEY_CHARACTERS: usize = 8;

pub(super) fn problems(launch: &Launch, config: &Config) -> Vec<Problem> {
    let conf = launch.config_path.display();
    let mut problems = client_rules(launch, config);
    let mut check = |is_weak: bool, text: &str, setting: &str| {
        if is_weak {
            problems.push(Problem::new(text, format!("set {setting} in {conf}")));
        }
    };
    check(
        !config.enable_pool_hba,
        "no rule restricts clients, and the servers see only the address of pgbalancer",
        "enable_pool_hba = on",
    );
    check(
        has_remote(&config.listen_addresses) && !config.offers_tls(),
        "clients on other hosts cannot use TLS",
        match (config.ssl, config.ssl_cert.is_empty() || config.ssl_key.is_empty()) {
            (true, _) => "ssl_cert and ssl_key",
            (false, true) => "ssl = on, ssl_cert and ssl_key",
            (false, false) => "ssl = on",
        },
    );
    check(
        config.is_rest_api_open(),
        "every user of this host may control pgbalancer through the REST API",
        "rest_api_trust_local = off",
    );
    check(
        config.has_remote_rest_api() && !config.rest_api_ssl,
        "the REST API serves other hosts without TLS",
        "rest_api_ssl = on",
    );
    check(
        config.has_remote_rest_api()
            && !config.rest_api_jwt_enabled
            && config.rest_api_server_token.is_empty(),
        "other hosts may read the metrics without a token",
        "rest_api_jwt_enabled = on, rest_api_jwt_secret and rest_api_metrics_token",
    );
    check(
        has_remote(&config.pcp_listen_addresses),
        "other hosts may use PCP, which has no encryption",
        "pcp_listen_addresses = 'localhost'",
    );
    if let Some(text) = config.watchdog_warning() {
        check(true, text, "wd_authkey and wd_auth_method = tls");
    }
    check(
        config.use_watchdog && is_weak_key(&config.wd_authkey),
        "wd_authkey is weak: it can be guessed from recorded traffic",
        "wd_authkey to the output of \"openssl rand -hex 32\"",
    );
    check(
        launch.working_path(&config.work_dir).metadata().is_ok_and(|it| state_file::is_open_to_all(&it)),
        "every user of this host can create files in work_dir, and so keep pgbalancer from saving its state",
        "work_dir to a directory of the service",
    );
    if let Some((text, remedy)) = config.promotion_warning() {
        check(true, text, remedy);
    }
    let backends = config.backends();
    check(
        backends.iter().any(|backend| backend.require_auth.allows("password")),
        "a false server may ask for passwords in clear",
        "backend_require_auth = '!password'",
    );
    for id in backends.iter().filter(|backend| !is_own_address(&backend.hostname)).map(|backend| backend.id) {
        let text = if config.defaults_to_plain(id) {
            format!("connections to node {id} are not encrypted unless it demands that, since ssl is off")
        } else {
            format!("the identity of node {id} is not verified")
        };
        check(
            *config.backend_sslmode.get(id) != BackendSslmode::VerifyFull,
            &text,
            &format!("backend_sslmode{id} = 'verify-full' and backend_sslrootcert"),
        );
    }
    problems
}

/// Checks pool_hba.conf. The check of the files reports it if it is unusable.
fn client_rules(launch: &Launch, config: &Config) -> Vec<Problem> {
    if !config.enable_pool_hba {
        return Vec::new();
    }
    let Ok(hba) = hba::load(supervisor::files(launch, config).hba.path()) else {
        return Vec::new();
    };
    let at = |rule: &hba::Rule, text: &str, fix: &str| {
        Problem::new(format!("{} admits {text}", rule.place()), fix)
    };
    let trusting = hba.rules().iter().filter(|rule| rule.method == Method::Trust);
    let mut problems: Vec<Problem> = trusting
        .map(|rule| at(rule, "clients without a password", "replace trust by scram-sha-256"))
        .collect();
    if !has_remote(&config.listen_addresses) {
        return problems;
    }
    let plain = hba.find_remote_access(None, false);
    problems.extend(
        plain.map(|rule| at(rule, "other hosts without TLS", "change the type of the line to hostssl")),
    );
    let mut users = BTreeSet::from([&config.sr_check_user, &config.auth_user, &config.recovery_user]);
    users.extend(config.backends().iter().map(|backend| config.health_check_user.get(backend.id)));
    for user in users.into_iter().filter(|user| !user.is_empty()) {
        if let Some(rule) = [true, false].into_iter().find_map(|tls| hba.find_remote_access(Some(user), tls))
        {
            let fix = format!("add this line above it: host all \"{user}\" all reject");
            problems.push(at(rule, &format!("pgbalancer's own user \"{user}\" as a client"), &fix));
        }
    }
    problems
}

fn has_remote(hosts: &[String]) -> bool {
    hosts.iter().any(|host| !is_own_address(host))
}

/// An empty key has a warning of its own.
fn is_weak_key(key: &str) -> bool {
    !key.is_empty()
        && (key.len() < MIN_KEY_LENGTH || key.chars().collect::<BTreeSet<_>>().len() < MIN_KEY_CHARACTERS)
}
