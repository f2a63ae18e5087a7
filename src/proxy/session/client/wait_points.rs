//! Marks the points at which a message can wait, so that tests can make it wait there.
//!
//! All steps before a wait must be safe to repeat, but most waits are rare. `proxy/session/tests/forced_waits.rs` forces
//! each of them, and compares the bytes and the counters.

use super::context::Ctx;
use crate::session::halt::WaitFor;

impl Ctx<'_> {
    /// Marks a point at which the message can wait. Does nothing outside of unit tests.
    #[cfg(not(test))]
    #[inline(always)]
    pub(crate) fn may_wait_here(&mut self) -> Result<(), WaitFor> {
        Ok(())
    }

    /// Lets the message wait if waits are forced, and no earlier try has waited here.
    #[cfg(test)]
    #[track_caller]
    pub(crate) fn may_wait_here(&mut self) -> Result<(), WaitFor> {
        use crate::session::message_state::ForcedWaits;

        let Some(mode) = self.shared.forced_waits else { return Ok(()) };
        let points = &mut self.client.message.rare.wait_points;
        let point = points.entry(std::panic::Location::caller()).or_default();
        // One try may pass a point several times, through different callers. Each of these passes gets its wait.
        point.passes += 1;
        if point.passes <= point.waits {
            return Ok(());
        }
        point.waits += 1;
        for point in points.values_mut() {
            point.passes = 0;
        }
        if mode == ForcedWaits::WithinStep {
            self.client.wake();
        }
        Err(WaitFor::Turn)
    }
}
