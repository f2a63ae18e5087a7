//! Files on this host: scripts, permissions of secret files, certificates.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::Problem;
use crate::supervisor::{self, AccessConfigError, Launch, ScriptFault, ScriptProblem};
use base::sys::shell::quote_if_needed;
use base::tls::{self, TlsError};
use state::config::{Config, Loaded};

/// Returns the problems of all files that the configuration names.
pub(super) fn problems(launch: &Launch, loaded: &Loaded, is_unattended: bool) -> Vec<Problem> {
    let config = &loaded.config;
    let scripts = supervisor::check_script_files(launch, config).into_iter();
    let mut problems: Vec<Problem> = scripts.map(|problem| script(launch, &problem)).collect();
    let unusable = supervisor::check_files(launch, loaded);
    let is_usable = unusable.iter().all(|problem| problem.is_harmless);
    problems.extend(unusable.into_iter().map(|problem| Problem::new(problem.text, problem.fix)));
    let may_load_key = !is_unattended || config.ssl_passphrase_command.is_empty();
    // An unusable file is reported only once.
    if is_usable
        && may_load_key
        && let Err(error) = supervisor::check(launch, config)
    {
        let fix = match &error {
            AccessConfigError::Tls(TlsError { exposed_key: Some(key), .. }) => {
                format!("chmod 600 {}", quote_if_needed(key.display()))
            }
            _ => format!(
                "correct the file or parameter, then: pgbalancer -f {} -t",
                quote_if_needed(launch.config_path.display())
            ),
        };
        problems.push(Problem::new(error.to_string(), fix));
    }
    let files = supervisor::files(launch, config);
    let users = (!config.rest_api_auth_file.is_empty()).then(|| config.path(&config.rest_api_auth_file));
    let own = has_passwords(config).then(|| launch.config_path.clone());
    let secret = [files.pool_passwd, Some(files.key), Some(files.pcp.path().to_owned()), users, own];
    problems.extend(secret.into_iter().flatten().filter_map(|path| open_secret(&path)));
    problems.extend(certificates(config));
    problems
}

/// Adds the command that makes a script usable.
fn script(launch: &Launch, problem: &ScriptProblem) -> Problem {
    let fix = match &problem.fault {
        ScriptFault::NotExecutable(path) => format!("chmod 755 {}", quote_if_needed(path)),
        ScriptFault::Inaccessible(path, _)
        | ScriptFault::NotAFile(path)
        | ScriptFault::Unreadable(path, _) => {
            format!("create {path}, or correct {} in {}", problem.parameter, launch.config_path.display())
        }
    };
    Problem::new(problem.to_string(), fix)
}

/// True if the configuration file itself contains passwords.
fn has_passwords(config: &Config) -> bool {
    let passwords = [
        &config.sr_check_password,
        &config.recovery_password,
        &config.wd_authkey,
        &config.etcd_password,
        &config.rest_api_jwt_secret,
        &config.rest_api_metrics_token,
        &config.rest_api_server_token,
        config.health_check_password.get(0),
    ];
    passwords.iter().any(|password| !password.is_empty())
}

/// Returns a problem if every user of this host may read or change a file with secrets.
pub(super) fn open_secret(path: &Path) -> Option<Problem> {
    let mode = fs::metadata(path).ok()?.permissions().mode();
    // Packages install examples, which contain only comments.
    let has_entries = |text: Vec<u8>| {
        let mut lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        lines.any(|line| !line.is_empty() && !line.starts_with(b"#"))
    };
    (mode & 0o007 != 0 && fs::read(path).is_ok_and(has_entries)).then(|| {
        let path = path.display();
        Problem::new(
            format!("every user of this host may read {path}, which contains secrets"),
            format!("chmod o= {}", quote_if_needed(&path)),
        )
    })
}

/// Returns parameter, path and validity of the certificates in use. The check of the TLS settings reports unreadable files.
fn used_certificates(config: &Config) -> impl Iterator<Item = (&'static str, PathBuf, tls::Validity)> {
    let has_tls = config.ssl || config.rest_api_ssl;
    let files = [
        ("ssl_cert", &config.ssl_cert, has_tls),
        ("ssl_ca_cert", &config.ssl_ca_cert, has_tls),
        ("backend_sslcert", &config.backend_sslcert, true),
        ("backend_sslrootcert", &config.backend_sslrootcert, true),
        ("backend_discovery_ca_file", &config.backend_discovery_ca_file, config.has_external_manager()),
        ("backend_discovery_cert_file", &config.backend_discovery_cert_file, config.has_external_manager()),
        ("etcd_ca_file", &config.etcd_ca_file, config.use_watchdog),
        ("etcd_cert_file", &config.etcd_cert_file, config.use_watchdog),
        ("mqtt_tls_ca_file", &config.mqtt_tls_ca_file, config.mqtt_enabled),
        ("mqtt_tls_cert_file", &config.mqtt_tls_cert_file, config.mqtt_enabled),
    ];
    let used = files.into_iter().filter(|(_, file, is_used)| *is_used && !file.is_empty());
    used.filter_map(|(name, file, _)| {
        let path = config.path(file);
        tls::certificate_validity(&path).map(|validity| (name, path, validity))
    })
}

fn certificates(config: &Config) -> impl Iterator<Item = Problem> {
    used_certificates(config).filter_map(|(name, path, validity)| {
        let text = format!("the certificate {} ({name}) {}", path.display(), validity.warning()?);
        Some(Problem::new(text, format!("renew {}", path.display())))
    })
}

/// Returns notes on certificates that expire soon, but have most of a short lifetime left.
pub(super) fn short_lived_certificates(config: &Config) -> impl Iterator<Item = String> {
    used_certificates(config).filter_map(|(name, path, validity)| {
        let days = validity.days_of_short_life()?;
        Some(format!(
            "the certificate {} ({name}) expires in {days} days: make sure that it is renewed",
            path.display()
        ))
    })
}
