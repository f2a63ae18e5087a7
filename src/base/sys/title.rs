//! Process title shown by ps, written over the memory of argv and environ.
//!
//! `prepare` must run once, before any thread starts and after the arguments were read, because
//! `std::env::args` returns the title afterwards. Does nothing except with glibc and on macOS.

pub use imp::{prepare, set, set_end};

#[cfg(any(target_os = "macos", all(target_os = "linux", target_env = "gnu")))]
mod imp {
    use std::ffi::{CStr, c_char, c_int};
    use std::ptr;
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};

    static ARGV: AtomicPtr<*const c_char> = AtomicPtr::new(ptr::null_mut());
    static AREA: OnceLock<Area> = OnceLock::new();

    /// glibc, or the loader of macOS, calls this before `main` and passes argv; there is no other way to find its address.
    #[used]
    #[cfg_attr(target_os = "linux", unsafe(link_section = ".init_array"))]
    #[cfg_attr(target_os = "macos", unsafe(link_section = "__DATA,__mod_init_func"))]
    static RECORD: extern "C" fn(c_int, *mut *const c_char, *mut *const c_char) = record;

    extern "C" fn record(_count: c_int, argv: *mut *const c_char, _environ: *mut *const c_char) {
        ARGV.store(argv, Ordering::Relaxed);
    }

    unsafe extern "C" {
        static mut environ: *mut *mut c_char;
    }

    struct Area {
        start: usize,
        length: usize,
        prefix: String,
        /// End of the bytes that the last title may have left.
        dirty: AtomicUsize,
    }

    /// Moves the environment to free its memory. `prefix` precedes every title, for example `pgpool: `.
    pub fn prepare(prefix: &str) {
        crate::sys::threads::debug_assert_alone();
        let argv = ARGV.load(Ordering::Relaxed);
        if argv.is_null() {
            return;
        }
        // SAFETY: argv is the array that glibc passed to the hook: pointers to NUL-terminated strings, ended
        // by a null pointer. environ is the same or null. There is only one thread, so no other code reads
        // environ meanwhile.
        unsafe {
            let start = *argv;
            if start.is_null() {
                return;
            }
            let mut end = start;
            let mut slot = argv.cast_const();
            while *slot == end {
                end = end.add(CStr::from_ptr(end).to_bytes_with_nul().len());
                slot = slot.add(1);
            }
            let mut slot = environ;
            while !slot.is_null() && (*slot).cast_const() == end {
                let text = CStr::from_ptr(*slot);
                end = end.add(text.to_bytes_with_nul().len());
                // Never freed: the environment lives as long as the process.
                *slot = text.to_owned().into_raw();
                slot = slot.add(1);
            }
            let length = end.offset_from_unsigned(start);
            let dirty = AtomicUsize::new(length);
            let _ = AREA.set(Area { start: start as usize, length, prefix: prefix.to_owned(), dirty });
        }
    }

    /// Shows `prefix` + `text`, truncated to the available memory.
    pub fn set(text: &str) {
        let Some(area) = AREA.get() else { return };
        area.put(0, area.prefix.as_bytes());
        set_end(0, text);
    }

    /// Replaces the title behind its first `kept` bytes, not counting the prefix.
    pub fn set_end(kept: usize, text: &str) {
        let Some(area) = AREA.get() else { return };
        let written = area.put(area.prefix.len() + kept, text.as_bytes());
        // Clear only the rest of the last title: the area is as long as argv and the environment.
        let dirty = area.dirty.swap(written, Ordering::Relaxed);
        area.wipe(written, dirty);
    }

    impl Area {
        /// Writes as much of `bytes` as fits and returns the end offset. The last byte stays zero.
        fn put(&self, offset: usize, bytes: &[u8]) -> usize {
            let room = self.length.saturating_sub(1).saturating_sub(offset);
            let length = bytes.len().min(room);
            // SAFETY: `offset + length` is within the area, which was measured in `prepare`. It is at the top
            // of the stack and lives as long as the process. One event loop writes titles, and only the
            // kernel reads them.
            unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), (self.start + offset) as *mut u8, length) };
            offset + length
        }

        fn wipe(&self, from: usize, to: usize) {
            let length = to.min(self.length).saturating_sub(from);
            // SAFETY: as in `put`; `from` is where a title ended.
            unsafe { ptr::write_bytes((self.start + from) as *mut u8, 0, length) };
        }
    }
}

#[cfg(not(any(target_os = "macos", all(target_os = "linux", target_env = "gnu"))))]
mod imp {
    /// Not supported on this system.
    pub fn prepare(_prefix: &str) {}

    /// Not supported on this system.
    pub fn set(_text: &str) {}

    /// Not supported on this system.
    pub fn set_end(_kept: usize, _text: &str) {}
}

#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
mod tests {
    use super::*;
    use crate::sys::process::fork;
    use nix::sys::wait::{WaitStatus, waitpid};
    use nix::unistd::Pid;

    #[test]
    fn title_is_shown_and_environment_is_kept() {
        let pid = fork(|| {
            let path = std::env::var("PATH");
            prepare("pgpool: ");
            set("a title that was longer than the next one is");
            set("wait for a client");
            set_end(9, "connection request");
            let shown = std::fs::read("/proc/self/cmdline").unwrap_or_default();
            let good = shown.starts_with(b"pgpool: wait for connection request\0")
                && shown.iter().skip(35).all(|byte| *byte == 0);
            i32::from(!good) + 2 * i32::from(std::env::var("PATH") != path)
        })
        .unwrap();
        let pid = Pid::from_raw(pid);
        assert_eq!(waitpid(pid, None), Ok(WaitStatus::Exited(pid, 0)));
    }
}
