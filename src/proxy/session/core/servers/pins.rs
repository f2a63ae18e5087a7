//! Reports why a session keeps a server connection.

use super::link::Cleanup;
use super::transaction_pooling::reason_not_to_share;
use crate::session::client::Ctx;
use crate::session::core::Core;
use state::shm::{FixedStr, PinCause, SessionRow};

impl Core {
    /// Returns why the session keeps a connection between its transactions, and the code that has caused it.
    pub(crate) fn pin_cause(&self, ctx: &Ctx<'_>) -> Option<(PinCause, String)> {
        let links = &self.servers.links;
        let of_state = links.iter().find_map(|link| link.pin(&self.state));
        let cause = match of_state {
            Some(cause) => cause,
            None if ctx.config.shares_connections() => reason_not_to_share(ctx, &self.state)?,
            None => return None,
        };
        Some((cause, self.state.pinned().detail(cause)))
    }

    /// True if a connection has state other than advisory locks, which change the meaning of no statement.
    #[inline]
    pub(crate) fn has_pin_besides_locks(&self) -> bool {
        self.servers.links.iter().any(|link| {
            link.cleanup != Cleanup::default()
                || (link.pin(&self.state).is_some() && !self.state.has_only_locks(link.node))
        })
    }

    /// Writes the cause to the session's row in shared memory.
    #[inline(never)]
    pub(super) fn show_pin(&mut self, ctx: &Ctx<'_>) {
        if self.servers.links.iter().any(|link| link.cleanup.must_read()) {
            return;
        }
        let (pin_cause, detail) = self.pin_cause(ctx).unwrap_or_default();
        if pin_cause != self.servers.shown_pin {
            ctx.count_pin(pin_cause, &detail);
        }
        // Only state has a detail, which can change while the cause stays.
        let has_detail = pin_cause != PinCause::None && self.state.pinned().used().is_some();
        if std::mem::replace(&mut self.servers.shown_pin, pin_cause) == pin_cause && !has_detail {
            return;
        }
        let pin_detail = FixedStr::from(detail.as_str());
        let segment = ctx.shared.segment;
        let worker = ctx.shared.worker;
        let slot = ctx.client.slot().index();
        let row = segment.sessions.get(worker, slot);
        if (row.pin_cause, row.pin_detail) != (pin_cause, pin_detail) {
            segment.sessions.set(worker, slot, &SessionRow { pin_cause, pin_detail, ..row });
        }
    }
}
