//! Limits the memory that a session keeps in its worker (`session_memory_limit`). The sizes are estimates.
//!
//! A session above the limit ends. An ordinary error would free nothing, and could not undo the earlier statements of a
//! sync group.

use std::cell::Cell;
use std::rc::Rc;

use super::Client;
use super::context::Ctx;
use crate::session::halt::Halt;
use base::wire::sqlstate;

/// Bytes that a session uses. Most sessions keep nothing, and have no counters.
#[derive(Default)]
pub(crate) struct MemoryAccount(Option<Rc<Counters>>);

#[derive(Default)]
struct Counters {
    charges: Cell<usize>,
    /// Settings, savepoints and names of objects.
    state: Cell<usize>,
}

/// Bytes that count until this value is dropped.
pub(crate) struct Charge {
    counters: Rc<Counters>,
    bytes: usize,
}

impl Client {
    /// Estimates the bytes of its state and its input.
    pub(crate) fn memory(&self) -> usize {
        self.memory.counted() + self.input_memory() + self.activity.last_statement.capacity()
    }

    /// Counts bytes towards the limit until the result is dropped.
    pub(crate) fn charge(&mut self, bytes: usize) -> Charge {
        Charge::new(self.memory.0.get_or_insert_default(), bytes)
    }
}

impl MemoryAccount {
    #[inline(always)]
    fn counted(&self) -> usize {
        self.0.as_ref().map_or(0, |it| it.charges.get() + it.state.get())
    }

    /// Records the size of the tracked state.
    fn set_state(&mut self, bytes: usize) {
        self.0.get_or_insert_default().state.set(bytes);
    }
}

impl Charge {
    fn new(counters: &Rc<Counters>, bytes: usize) -> Charge {
        counters.charges.update(|sum| sum + bytes);
        Charge { counters: Rc::clone(counters), bytes }
    }
}

impl Ctx<'_> {
    /// True if the session uses more than its limit, together with this many further bytes.
    #[inline]
    pub(crate) fn exceeds_memory_limit(&self, more: usize) -> bool {
        self.client.memory.counted() + more > memory_limit(self)
    }

    /// Counts the tracked state after a change. Above the limit the count stays, so that the next message ends the session.
    pub(crate) fn count_state_memory(&mut self, bytes: usize) {
        if !self.is_state_too_large() {
            self.client.memory.set_state(bytes);
        }
    }

    /// True if the tracked state alone has exceeded the limit.
    pub(crate) fn is_state_too_large(&self) -> bool {
        self.client.memory.0.as_ref().is_some_and(|it| it.state.get() > memory_limit(self))
    }
}

impl Clone for Charge {
    fn clone(&self) -> Charge {
        Charge::new(&self.counters, self.bytes)
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.counters.charges.update(|sum| sum - self.bytes);
    }
}

/// Returns `session_memory_limit` in bytes.
pub(crate) fn memory_limit(ctx: &Ctx<'_>) -> usize {
    usize::try_from(ctx.config.session_memory_limit << 10).unwrap_or(usize::MAX)
}

/// Returns the end of a session above the limit.
#[cold]
pub(crate) fn memory_exceeded(ctx: &Ctx<'_>) -> Halt {
    let limit = ctx.config.session_memory_limit;
    let message = format!("terminating connection because it exceeds session_memory_limit ({limit}kB)");
    let hint =
        "Close prepared statements and portals, and release savepoints, when they are not needed any more.";
    Halt::Close(Box::new((sqlstate::CONFIGURATION_LIMIT_EXCEEDED, message, Some(hint))))
}
