//! The rules of pool_hba.conf that replace database passwords, and the services that they need.

use super::{Problem, kerberos, oauth};
use crate::supervisor::{self, Launch};
use auth::hba::{self, Hba, Method, Rule};
use state::config::Config;

/// The check of the files reports an unusable pool_hba.conf.
pub(super) fn problems(launch: &Launch, config: &Config) -> Vec<Problem> {
    let hba = if config.enable_pool_hba {
        hba::load(supervisor::files(launch, config).hba.path()).unwrap_or_default()
    } else {
        Hba::default()
    };
    let rules = hba.rules().iter().filter(|rule| {
        matches!(
            rule.method,
            Method::OAuth(_) | Method::Gss(_) | Method::Cert(_) | Method::Ldap(_) | Method::Pam(_)
        )
    });
    rules
        .flat_map(|rule| find_other_ways(&hba, rule))
        .chain(oauth::problems(launch, config, &hba))
        .chain(kerberos::problems(launch, config, &hba))
        .collect()
}

/// Reports the rules that apply to the clients of this one instead.
fn find_other_ways(hba: &Hba, rule: &Rule) -> Vec<Problem> {
    if let Some(earlier) = hba.rules_before(rule).find(|it| it.covers(rule)) {
        let earlier = earlier.place_from(rule);
        let text = format!("{} never applies: {earlier} matches its clients", rule.place());
        return vec![Problem::new(text, format!("move it above {earlier}"))];
    }
    let report = |weak: &Rule| {
        let strict = rule.place_from(weak);
        let method = &rule.method;
        let kind = if weak.is_local() { "local" } else { "host" };
        Problem::new(
            format!(
                "{} is a second way in: clients of {strict} can use {} instead of {method}",
                weak.place(),
                weak.method
            ),
            format!(
                "remove it, or put a \"{kind}\" line with method reject for the clients of {strict} above it"
            ),
        )
    };
    hba.find_bypasses(rule).map(report).collect()
}
