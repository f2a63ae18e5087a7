//! Signals by handlers, which set a bit and make a socket readable.
//!
//! A handler interrupts the system calls of its thread, and a read with a time limit then fails even with `SA_RESTART`. So the
//! signals stay blocked in all threads, and one only waits for them. The supervisor must not have threads: it runs the
//! handlers itself, and only waits in calls that it repeats.
//!
//! Children inherit the handlers. The signals are blocked during a fork, and the child forgets the socket of its parent. Without a
//! socket, an unblocked signal has its default effect.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64};
use std::{io, ptr};

use nix::sys::signal::{SigSet, SigmaskHow};
use nix::unistd::ForkResult;
use signal_hook::low_level;

use super::{Wakeup, spawn_small_thread};

/// One bit for the number of each signal that was not read yet.
static PENDING: AtomicU64 = AtomicU64::new(0);

/// The socket of this process, which is never freed; or null.
static WAKEUP: AtomicPtr<Wakeup> = AtomicPtr::new(ptr::null_mut());

/// Installs the handlers once. Without one, macOS discards SIGCHLD even while it is blocked.
pub(in crate::sys) fn prepare_signals(set: &SigSet) -> io::Result<()> {
    static IS_INSTALLED: AtomicBool = AtomicBool::new(false);
    if IS_INSTALLED.swap(true, SeqCst) {
        return Ok(());
    }
    for signal in set {
        // SAFETY: `handle` only uses atomics and system calls that are allowed in a handler, and cannot panic.
        unsafe { low_level::register(signal as i32, move || handle(signal as i32)) }?;
    }
    Ok(())
}

fn handle(signal: i32) {
    // SAFETY: the pointer is null, or comes from a leaked box.
    match unsafe { WAKEUP.load(SeqCst).as_ref() } {
        Some(wakeup) => {
            PENDING.fetch_or(1 << signal, SeqCst);
            wakeup.wake();
        }
        None => {
            let _ = low_level::emulate_default_handler(signal);
        }
    }
}

/// Forks. If the parent reads signals, the child begins with blocked ones, and none of the parent is pending.
///
/// # Safety
/// The caller has no other threads.
pub(in crate::sys) unsafe fn fork() -> nix::Result<ForkResult> {
    let before = crate::sys::signals::set().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    // SAFETY: the caller guarantees it.
    let result = unsafe { nix::unistd::fork() };
    if matches!(result, Ok(ForkResult::Child)) && !WAKEUP.swap(ptr::null_mut(), SeqCst).is_null() {
        PENDING.store(0, SeqCst);
    } else {
        before.thread_set_mask()?;
    }
    result
}

pub(in crate::sys) struct SignalSource(&'static Wakeup);

impl SignalSource {
    pub(in crate::sys) fn new(set: SigSet, may_use_thread: bool) -> io::Result<SignalSource> {
        let wakeup: &'static Wakeup = Box::leak(Box::new(Wakeup::new()?));
        WAKEUP.store(ptr::from_ref(wakeup).cast_mut(), SeqCst);
        // Signals from before this call are then readable.
        set.thread_unblock()?;
        if may_use_thread {
            set.thread_block()?;
            // macOS leaves a blocked signal pending for one thread. Only sigwait(3) also takes those of the others.
            spawn_small_thread("signals", move || {
                loop {
                    if let Ok(signal) = set.wait() {
                        handle(signal as i32);
                    }
                }
            })?;
        }
        Ok(SignalSource(wakeup))
    }

    /// Takes the pending signal with the lowest number.
    pub(in crate::sys) fn read(&self) -> Option<u32> {
        self.0.reset();
        let pending = PENDING.try_update(SeqCst, SeqCst, |bits| Some(bits & bits.checked_sub(1)?)).ok()?;
        if !pending.is_power_of_two() {
            self.0.wake();
        }
        Some(pending.trailing_zeros())
    }
}

impl AsFd for SignalSource {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
