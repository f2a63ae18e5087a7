//! Shows in reports that a session waits, with the statement that no server has received yet.

use super::activity::Activity;
use crate::session::context::Ctx;
use crate::session::halt::WaitFor;
use crate::session::{Session, SessionPhase};
use crate::shm::WaitRow;
use crate::sys::clock;
use crate::wire::{frame, frontend};

impl Activity {
    /// Returns the text of a Query or Parse message, or else the last statement.
    fn waiting_statement<'a>(&'a self, message: &'a [u8]) -> &'a [u8] {
        let body = frame::body(message);
        let text = match message.first() {
            Some(b'Q') => body.split(|byte| *byte == 0).next(),
            Some(b'P') => frontend::parse(body).ok().map(|parse| parse.text),
            _ => None,
        };
        text.unwrap_or(&self.last_statement)
    }
}

impl Session {
    /// Reports the wait of the message at the head of the input, if there is one to report.
    #[inline(never)]
    pub(crate) fn show_wait(&mut self, ctx: &Ctx<'_>, message: &[u8]) {
        let is_shown = self.requests.outstanding() == 0 && matches!(self.phase, SessionPhase::Active);
        let Some(status) = self.input.wait.and_then(WaitFor::status).filter(|_| is_shown) else { return };
        let (segment, worker, slot) = (&ctx.shared.segment, ctx.shared.worker, self.slot.index());
        // A waiting message is retried: the wait has begun before.
        if segment.session_status(worker, slot) != status {
            let text = self.activity.waiting_statement(message);
            let statement = String::from_utf8_lossy(text.get(..WaitRow::STATEMENT).unwrap_or(text));
            let row = WaitRow { since_millis: clock::unix_millis(), statement: (&*statement).into() };
            segment.set_session_wait(worker, slot, status, &row);
            self.activity.note_wait_start(ctx.shared.now);
        }
    }

    /// Ends the report of a wait if the message was answered without a server.
    pub(crate) fn hide_wait(&mut self, ctx: &mut Ctx<'_>) {
        let status = ctx.shared.segment.session_status(ctx.shared.worker, self.slot.index());
        if status.is_waiting() && matches!(self.phase, SessionPhase::Active) {
            self.activity.count_wait(ctx.shared.now);
            self.update_status(ctx);
        }
    }
}
