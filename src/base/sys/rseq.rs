//! Unregisters restartable sequences (rseq), which this program does not use.
//!
//! glibc since 2.35 registers each thread. The kernel then writes the current processor into the thread's
//! memory after each wait, and with many processes this memory has left the caches each time.

/// Unregisters rseq for this thread. Does nothing where this is not possible or not necessary.
pub fn unregister() {
    #[cfg(all(target_os = "linux", target_env = "gnu", target_arch = "x86_64"))]
    // SAFETY: reads the word in which the ABI keeps the thread pointer; the symbol, if it exists, is a
    // `ptrdiff_t` of glibc. Together they tell the kernel which registration ends; it refuses any other
    // address. The kernel resets the area, by which glibc sees that there is no registration.
    unsafe {
        /// `RSEQ_SIG` of glibc's <sys/rseq.h>.
        const SIGNATURE: u32 = 0x5305_3053;
        /// `RSEQ_FLAG_UNREGISTER` and the size of `struct rseq` in <linux/rseq.h>.
        const UNREGISTER: i32 = 1;
        const SIZE: u32 = 32;
        let offset = libc::dlsym(libc::RTLD_DEFAULT, c"__rseq_offset".as_ptr()).cast::<isize>();
        if let Some(offset) = offset.as_ref() {
            let thread: usize;
            std::arch::asm!("mov {}, fs:[0]", out(reg) thread, options(nostack, preserves_flags, readonly));
            libc::syscall(libc::SYS_rseq, thread.wrapping_add_signed(*offset), SIZE, UNREGISTER, SIGNATURE);
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    #[test]
    fn thread_continues_without_rseq_and_may_leave_twice() {
        std::thread::spawn(|| {
            super::unregister();
            super::unregister();
            // SAFETY: the function has no preconditions.
            assert!(unsafe { libc::sched_getcpu() } >= 0);
        })
        .join()
        .unwrap();
    }
}
