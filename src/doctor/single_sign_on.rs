//! The `oauth` and `gss` rules of pool_hba.conf, and the services that they need.

use super::{Problem, kerberos, oauth};
use crate::auth::hba::{self, Method};
use crate::config::Config;
use crate::supervisor::Launch;

/// The check of the files reports an unusable pool_hba.conf.
pub(super) fn problems(launch: &Launch, config: &Config) -> Vec<Problem> {
    let hba = hba::load(&launch.hba_path).ok().filter(|_| config.enable_pool_hba).unwrap_or_default();
    let rules = hba.rules().iter().filter(|rule| matches!(rule.method, Method::OAuth(_) | Method::Gss(_)));
    let unreachable = rules.filter_map(|rule| {
        let earlier = hba.rules().iter().find(|it| it.line < rule.line && it.covers(rule))?.line;
        Some(Problem::new(
            format!(
                "{}:{} never applies: line {earlier} matches its clients",
                launch.hba_path.display(),
                rule.line
            ),
            format!("move it above line {earlier}"),
        ))
    });
    unreachable
        .chain(oauth::problems(launch, config, &hba))
        .chain(kerberos::problems(launch, config, &hba))
        .collect()
}
