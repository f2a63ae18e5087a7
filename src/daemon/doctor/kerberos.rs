//! Keytabs, the KDC and the clock: logs in to the KDC with each keytab that is used.

use std::path::Path;
use std::time::Duration;

use super::Problem;
use super::files::open_secret;
use crate::supervisor::{self, Launch};
use auth::gss;
use auth::hba::{Hba, Method};
use base::sys::shell::quote_if_needed;
use state::config::Config;

const KDC_TIMEOUT: Duration = Duration::from_secs(15);

/// Seconds by which the clocks may differ. By default, Kerberos fails at 300.
const MAX_CLOCK_OFFSET: u32 = 60;

pub(super) fn problems(launch: &Launch, config: &Config, hba: &Hba) -> Vec<Problem> {
    let has_rule = hba.rules().iter().any(|rule| matches!(rule.method, Method::Gss(_)));
    let keytabs = [
        has_rule.then(|| ("krb_server_keyfile", config.server_keytab())),
        config.kerberos_login().map(|login| ("backend_krb_keyfile", login.keytab)),
    ];
    let mut problems = Vec::new();
    for (parameter, keytab) in keytabs.into_iter().flatten() {
        problems.extend(open_secret(&keytab));
        problems.extend(match supervisor::check_readable(launch, config, parameter, &keytab) {
            Some(problem) => Some(Problem::new(problem.text, problem.fix)),
            None => kdc_problem(parameter, &keytab),
        });
    }
    problems
}

fn kdc_problem(parameter: &str, keytab: &Path) -> Option<Problem> {
    let path = keytab.display();
    match gss::find_clock_offset(keytab, KDC_TIMEOUT).map(i32::unsigned_abs) {
        Ok(..=MAX_CLOCK_OFFSET) => None,
        Ok(seconds) => Some(Problem::new(
            format!("the clocks of this host and of the KDC differ by {} min", (seconds + 30) / 60),
            "synchronize both: timedatectl set-ntp true",
        )),
        Err(error) => Some(Problem::new(
            format!("could not log in to the KDC with {path} ({parameter}): {error}"),
            format!(
                "check the KDC in krb5.conf, and compare the key versions: klist -k {}; kvno PRINCIPAL",
                quote_if_needed(&path)
            ),
        )),
    }
}
