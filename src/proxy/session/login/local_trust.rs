//! Refuses clients of other hosts whom only a server's trust in its own host would admit (`auth/local_trust.rs`).

use super::Login;
use crate::pool::KnownLogin;
use crate::session::client::Ctx;
use auth::local_trust::{is_other_host, remedy};
use base::wire::sqlstate;
use state::shm::CountedFailure;

impl Login {
    /// Must be called before the method of a server decides about a client, whether `login` is new or remembered. Returns whether
    /// the client was rejected.
    pub(super) fn reject_if_trust_is_local(&self, ctx: &mut Ctx<'_>, login: &KnownLogin) -> bool {
        if self.has_hba_rule || !login.has_local_trust {
            return false;
        }
        let Some(ip) = ctx.client.peer().ip().map(|ip| ip.to_canonical()) else { return false };
        if self.is_local(ctx) || !is_other_host(&ip.to_string(), self.is_proxied) {
            return false;
        }
        let key = ctx.client.key();
        let text = format!(
            "no pool_hba.conf entry for host \"{ip}\", user \"{}\", database \"{}\"",
            key.user, key.database
        );
        let detail = "The server asks for no password because pgbalancer runs on its host. That does not admit other hosts.";
        let hint = format!("To admit this client, {}.", remedy(Some(ip), key.is_physical_replication()));
        ctx.shared.segment.failures.count(CountedFailure::Client);
        ctx.fatal_with(sqlstate::INVALID_AUTHORIZATION_SPECIFICATION, &text, Some(detail), Some(&hint));
        true
    }
}
