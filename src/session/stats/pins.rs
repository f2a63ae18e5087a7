//! Reports why a session keeps a server connection.

use std::time::{Duration, Instant};

use crate::admin::{SessionReport, pinned_sessions};
use crate::session::Session;
use crate::session::context::Ctx;
use crate::shm::{FixedStr, PinCause, SessionRow};

/// Sessions that the detail of an error names.
const MAX_NAMED: usize = 3;

/// The pinned sessions of all workers. Thousands of statements may time out at once, so the list is kept for a second.
#[derive(Default)]
pub(crate) struct PinnedSessions {
    read_at: Option<Instant>,
    sessions: Vec<SessionReport>,
}

impl Session {
    /// Returns why the session keeps a connection between its transactions, and the code that has caused it.
    pub(crate) fn pin_cause(&self, ctx: &Ctx<'_>) -> Option<(PinCause, String)> {
        let links = &self.servers.links;
        let of_state = links.iter().find_map(|link| self.state.pin_on(link));
        let cause = of_state.or_else(|| {
            let write = links.iter().any(|link| link.has_written()).then_some(PinCause::Write);
            self.reason_not_to_share(ctx).or(write).filter(|_| ctx.config.shares_connections())
        })?;
        Some((cause, self.state.pinned.detail(cause)))
    }

    /// Writes the cause to the session's row in shared memory.
    #[inline(never)]
    pub(crate) fn show_pin(&mut self, ctx: &Ctx<'_>) {
        let (pin_cause, detail) = self.pin_cause(ctx).unwrap_or_default();
        // Only state has a detail, which can change while the cause stays.
        let has_detail = pin_cause != PinCause::None && self.state.pinned.used().is_some();
        if std::mem::replace(&mut self.state.shown_pin, pin_cause) == pin_cause && !has_detail {
            return;
        }
        let pin_detail = FixedStr::from(detail.as_str());
        let (segment, worker, slot) = (ctx.shared.segment, ctx.shared.worker, self.slot.index());
        let row = segment.session(worker, slot);
        if (row.pin_cause, row.pin_detail) != (pin_cause, pin_detail) {
            segment.set_session(worker, slot, &SessionRow { pin_cause, pin_detail, ..row });
        }
    }

    /// Describes the pinned sessions with the user and the database of this one; `None` if there is none.
    pub(crate) fn describe_pinned_sessions(&self, ctx: &mut Ctx<'_>) -> Option<String> {
        let (known, now, key) = (&mut ctx.shared.pinned_sessions, ctx.shared.now, &self.identity.key);
        if known.read_at.is_none_or(|at| now.saturating_duration_since(at) >= Duration::from_secs(1)) {
            *known = PinnedSessions {
                read_at: Some(now),
                sessions: pinned_sessions(&ctx.shared.segment).collect(),
            };
        }
        let is_own =
            |it: &&SessionReport| it.user.as_str() == key.user && it.database.as_str() == key.database;
        let sessions = known.sessions.iter().filter(is_own);
        let named = sessions
            .clone()
            .take(MAX_NAMED)
            .filter_map(|it| Some(format!("{} by {}", it.id, it.pinned_by()?)));
        let named: Vec<String> = named.collect();
        let more = sessions.count().checked_sub(MAX_NAMED + 1).map(|more| format!("; and {} more", more + 1));
        (!named.is_empty())
            .then(|| format!("Pinned sessions: {}{}.", named.join("; "), more.unwrap_or_default()))
    }
}
