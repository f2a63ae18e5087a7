//! Finds the servers whose trust in their own host makes pgbalancer refuse the clients of other hosts (`auth/local_trust.rs`).

use super::Problem;
use super::server::ServerFacts;
use auth::local_trust::remedy;
use state::config::Config;

/// Returns a problem for each such server.
pub(super) fn problems(config: &Config, facts: &[ServerFacts]) -> Vec<Problem> {
    if !config.leaves_other_hosts_to_servers() {
        return Vec::new();
    }
    let problem = |server: &ServerFacts| {
        // Many servers trust only the users of the checks, and ask those of applications for a password.
        let trusted = &server.locally_trusted;
        let has_only_trust = trusted.len() == server.successful_logins()
            && server.failed_logins.iter().all(|(account, _)| account.source != "pool_passwd");
        let account = trusted.iter().find(|account| has_only_trust || account.source == "pool_passwd")?;
        let text = format!(
            "clients of other hosts cannot log in as user \"{}\": the server asks for no password, which admits only clients of \
             this host",
            account.user
        );
        let fix = format!(
            "{}; or, if no other host needs access, set listen_addresses = 'localhost'",
            remedy(None, false)
        );
        Some(Problem::of_node(server.node, text, fix))
    };
    facts.iter().filter_map(problem).collect()
}
