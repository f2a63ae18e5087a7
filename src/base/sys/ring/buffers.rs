//! Receive buffers from which the kernel chooses (a ring of provided buffers).
//!
//! A buffer belongs either to the kernel, and is a raw pointer here, or to a caller, as a box. So no
//! reference exists to memory that the kernel may write to. There are few buffers at first; more are added
//! when they run out.

use std::alloc::{Layout, alloc_zeroed, dealloc};
use std::io;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU16, Ordering};

use io_uring::Submitter;
use io_uring::types::BufRingEntry;

/// Size of a buffer in bytes.
pub const SIZE: usize = 64 * 1024;

/// Largest number of buffers; a power of two.
const MAX_BUFFERS: u16 = 256;

/// Number of buffers at first, and number added when they run out.
const STEP: u16 = 4;

/// Buffer group id; a worker needs only one group.
pub(super) const GROUP: u16 = 0;

const PAGE: usize = 4096;

pub(super) struct Buffers {
    /// Ring that the kernel reads: page-aligned, `MOST` entries.
    entries: NonNull<BufRingEntry>,
    tail: u16,
    /// By number: the memory while the kernel has the buffer, `None` while a caller has it.
    kernel: Vec<Option<NonNull<u8>>>,
    in_use: usize,
}

fn layout() -> Layout {
    Layout::array::<BufRingEntry>(usize::from(MAX_BUFFERS))
        .and_then(|l| l.align_to(PAGE))
        .unwrap_or(Layout::new::<u8>())
}

impl Buffers {
    pub(super) fn new(submitter: &Submitter<'_>) -> io::Result<Buffers> {
        // SAFETY: the layout is of 256 entries, so not empty.
        let memory = unsafe { alloc_zeroed(layout()) };
        let entries = NonNull::new(memory.cast::<BufRingEntry>()).ok_or(io::ErrorKind::OutOfMemory)?;
        let mut buffers = Buffers { entries, tail: 0, kernel: Vec::new(), in_use: 0 };
        // SAFETY: the memory is page-aligned, holds MOST entries, and lives until `release`, which the owner
        // calls when the kernel no longer uses it.
        let registered =
            unsafe { submitter.register_buf_ring_with_flags(entries.as_ptr() as u64, MAX_BUFFERS, GROUP, 0) };
        if let Err(error) = registered {
            // SAFETY: the kernel did not take it, no buffer was added, and no other pointer to it exists.
            unsafe { dealloc(memory, layout()) };
            return Err(error);
        }
        buffers.grow();
        Ok(buffers)
    }

    /// Adds buffers, up to `MOST`.
    pub(super) fn grow(&mut self) {
        for _ in 0..STEP {
            let Some(number) = u16::try_from(self.kernel.len()).ok().filter(|number| *number < MAX_BUFFERS)
            else {
                return;
            };
            self.kernel.push(None);
            self.provide(number, vec![0; SIZE].into_boxed_slice());
        }
    }

    /// Takes a buffer that the kernel has filled. `number` must come from a completion.
    pub(super) fn take(&mut self, number: u16) -> Option<Box<[u8]>> {
        let memory = self.kernel.get_mut(usize::from(number))?.take()?;
        self.in_use += 1;
        // SAFETY: it came from a box of SIZE bytes in `put`, and the kernel gave it up with the completion.
        Some(unsafe { boxed(memory) })
    }

    /// Returns a buffer to the kernel.
    pub(super) fn return_buffer(&mut self, number: u16, data: Box<[u8]>) {
        let lent = matches!(self.kernel.get(usize::from(number)), Some(None));
        if lent && data.len() == SIZE {
            self.in_use -= 1;
            self.provide(number, data);
        }
    }

    /// Replaces buffers that callers have lost in a panic.
    pub(super) fn replace_lost(&mut self) {
        if self.in_use > 0 {
            for number in 0..self.kernel.len() as u16 {
                self.return_buffer(number, vec![0; SIZE].into_boxed_slice());
            }
        }
    }

    fn provide(&mut self, number: u16, data: Box<[u8]>) {
        let Some(memory) = NonNull::new(Box::into_raw(data).cast::<u8>()) else { return };
        if let Some(place) = self.kernel.get_mut(usize::from(number)) {
            *place = Some(memory);
        }
        let at = usize::from(self.tail & (MAX_BUFFERS - 1));
        // SAFETY: `at` is below MOST. The kernel reads only entries before the tail, and there are never more
        // than MOST buffers, so it is done with this one; the fields are written one by one, because the
        // first entry's last field is the tail.
        unsafe {
            let entry = &mut *self.entries.as_ptr().add(at);
            entry.set_addr(memory.as_ptr() as u64);
            entry.set_len(SIZE as u32);
            entry.set_bid(number);
        }
        self.tail = self.tail.wrapping_add(1);
        // SAFETY: the tail is a u16 in the first entry, aligned, written by this process alone and read by
        // the kernel; the release makes the entry visible before it.
        unsafe {
            let tail = BufRingEntry::tail(self.entries.as_ptr()).cast::<AtomicU16>();
            (*tail).store(self.tail, Ordering::Release);
        }
    }

    /// Frees all memory. No receive may be in progress.
    pub(super) fn release(&mut self, submitter: &Submitter<'_>) {
        if submitter.unregister_buf_ring(GROUP).is_err() {
            return;
        }
        for memory in self.kernel.drain(..).flatten() {
            // SAFETY: as in `take`; the kernel no longer knows the ring.
            drop(unsafe { boxed(memory) });
        }
        // SAFETY: allocated with this layout in `new`; `release` is called once, by the owner's drop.
        unsafe { dealloc(self.entries.as_ptr().cast(), layout()) };
    }
}

/// # Safety
/// `memory` must come from `Box::into_raw` of SIZE bytes, and must have no other user.
unsafe fn boxed(memory: NonNull<u8>) -> Box<[u8]> {
    // SAFETY: the caller's promise.
    unsafe { Box::from_raw(std::ptr::slice_from_raw_parts_mut(memory.as_ptr(), SIZE)) }
}
