//! Limits the logins of one address that wait for their client (`max_unfinished_logins`).
//!
//! The oldest ones end, not the new ones: correct clients may share the address with a faulty one. Logins below the limit
//! can still take all slots, with small workers or many addresses. Then a stalled one yields its slot to a new client.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use super::{Occupant, SessionTable};
use base::net::Transport;
use base::types::SessionSlot;
use base::wire::sqlstate;
use state::shm::throttled_address;

/// Time that any number of logins may take while the worker has free slots. Applications open many connections at once.
const GRACE_TIME: Duration = Duration::from_secs(5);
/// Maximum number of sessions that are ended in one step.
const MAX_ENDED: usize = 500;
/// Time after which a login counts as stalled.
const STALL_TIME: Duration = Duration::from_secs(2);

impl SessionTable {
    /// Returns the slot of the oldest stalled login.
    pub(crate) fn stalled_login(&self) -> Option<SessionSlot> {
        let (since, slot) = self
            .ticking_sessions()
            .filter_map(|it| Some((it.session.login()?.awaits_client_since(&it.client)?, it.client.slot())))
            .min()?;
        (since + STALL_TIME <= self.shared.now).then_some(slot)
    }

    /// Ends the login of a surplus client if more than `max` are in progress, or if the next client would find no slot.
    ///
    /// The oldest login of the largest group ends. A group has one address, and has either asked for the console or sent nothing.
    /// So a flood displaces its own logins, and not that of an operator.
    pub(crate) fn limit_surplus_logins(&mut self, wire: &mut dyn Transport, max: usize) {
        let logins = self.shared.spare_slots.surplus_logins();
        let max = if self.free_slots.is_empty() { 1 } else { max };
        if logins.len() <= max {
            return;
        }
        let mut groups = BTreeMap::new();
        for (position, slot) in logins.iter().enumerate() {
            let Some(client) = self.client(*slot) else { continue };
            let group = (client.peer().ip().map(throttled_address), client.user().is_empty());
            let (size, ..) = groups.entry(group).or_insert((0_usize, Reverse(position), *slot));
            *size += 1;
        }
        if let Some((.., oldest)) = groups.into_values().max() {
            self.run_step(wire, oldest, |_, ctx| ctx.refuse_surplus_client());
        }
    }

    /// Ends the logins beyond the limit. Called once a second, and when the worker `is_full` after a new client.
    pub(crate) fn limit_unfinished_logins(&mut self, wire: &mut dyn Transport, is_full: bool) {
        let limit = usize::try_from(self.shared.common.config.max_unfinished_logins).unwrap_or(0);
        if limit == 0 || self.count() <= limit {
            return;
        }
        let describe = |Occupant { client, session }: &Occupant| {
            let since = session.login()?.awaits_client_since(client)?;
            Some((client.peer().ip().map(throttled_address), Reverse(since), client.slot()))
        };
        let mut logins: Vec<_> = self.ticking_sessions().filter_map(describe).collect();
        logins.sort_unstable();
        let now = self.shared.now;
        let surplus =
            logins.chunk_by(|a, b| a.0 == b.0).flat_map(|of_address| of_address.iter().skip(limit).rev());
        let ended = surplus.filter(|(_, Reverse(started), _)| is_full || *started + GRACE_TIME <= now);
        for (.., slot) in ended.take(MAX_ENDED) {
            let text = "too many unfinished logins from this address (max_unfinished_logins)";
            self.run_step(wire, *slot, |_, ctx| ctx.fatal(sqlstate::TOO_MANY_CONNECTIONS, text));
        }
    }
}
