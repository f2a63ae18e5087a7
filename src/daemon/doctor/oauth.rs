//! Providers of the `oauth` rules in pool_hba.conf: discovery, keys, introspection and clock.

use super::Problem;
use super::files::open_secret;
use crate::supervisor::{self, Launch};
use auth::hba::{Hba, Method};
use auth::oauth::{MAX_CLOCK_SKEW, Provider};
use state::config::Config;

/// Asks each provider once.
pub(super) fn problems(launch: &Launch, config: &Config, hba: &Hba) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut examined = Vec::new();
    for rule in hba.rules() {
        let Method::OAuth(options) = &rule.method else { continue };
        let place = rule.place();
        if !config.ssl && !rule.is_local() {
            problems.push(Problem::new(format!("{place}: method oauth needs TLS"), "ssl = on"));
        }
        let secret_file = options
            .client_secret_file
            .as_ref()
            .map(|name| supervisor::files(launch, config).hba.path().with_file_name(name));
        problems.extend(secret_file.and_then(|path| open_secret(&path)));
        if !examined.contains(&&options.provider) {
            examined.push(&options.provider);
            problems.extend(examine(&options.provider, &place));
        }
    }
    problems
}

fn examine(provider: &Provider, place: &str) -> Option<Problem> {
    let issuer = provider.issuer();
    match provider.examine() {
        Ok(offset) => offset.filter(|offset| offset.as_secs() > MAX_CLOCK_SKEW).map(|offset| {
            let text = format!(
                "the clocks of this host and of OAuth provider {issuer} differ by {} s",
                offset.as_secs()
            );
            Problem::new(text, "on both hosts: timedatectl set-ntp true")
        }),
        Err(why) => Some(Problem::new(
            format!("could not use OAuth provider {issuer}: {why}"),
            format!(
                "repair the provider, or correct issuer, ca_file, client_id or client_secret_file in {place}"
            ),
        )),
    }
}
