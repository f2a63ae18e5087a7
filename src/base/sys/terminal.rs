//! The terminal: whether there is one, and reading passwords from it without echo.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};

/// True if standard input or standard error is a terminal that has not hung up.
pub fn is_attached() -> bool {
    io::stdin().is_terminal() || io::stderr().is_terminal()
}

/// Prints `prompt` and reads a line without echo.
///
/// Without a terminal, uses standard error and standard input.
///
/// # Errors
/// Nothing can be read.
pub fn read_hidden(prompt: &str) -> io::Result<String> {
    match File::options().read(true).write(true).open("/dev/tty") {
        Ok(mut tty) => {
            let hidden = EchoOff::new(tty.as_raw_fd());
            tty.write_all(prompt.as_bytes())?;
            let line = line(BufReader::new(tty.try_clone()?));
            drop(hidden);
            tty.write_all(b"\n")?;
            line
        }
        Err(_) => {
            eprint!("{prompt}");
            let line = line(io::stdin().lock());
            eprintln!();
            line
        }
    }
}

/// Like `read_hidden`, but from standard input, with the prompt on standard output.
///
/// # Errors
/// Nothing can be read, or the input ends before any text.
pub fn read_hidden_from_stdin(prompt: &str) -> io::Result<String> {
    let mut out = io::stdout();
    // Before the prompt, because it discards pending input.
    let hidden = EchoOff::new(io::stdin().as_raw_fd());
    out.write_all(prompt.as_bytes())?;
    out.flush()?;
    let mut typed = String::new();
    let count = io::stdin().lock().read_line(&mut typed);
    drop(hidden);
    out.write_all(b"\n")?;
    if count? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    typed.truncate(typed.trim_end_matches(['\n', '\r']).len());
    Ok(typed)
}

/// Rows and columns of a terminal; `None` if `fd` is not a terminal or its size is unknown.
pub fn size(fd: BorrowedFd<'_>) -> Option<(usize, usize)> {
    let mut size = MaybeUninit::<libc::winsize>::zeroed();
    // SAFETY: the pointer is valid for the call, and all-zero bytes are a valid `winsize`.
    let size = unsafe {
        let result = libc::ioctl(fd.as_raw_fd(), libc::TIOCGWINSZ, size.as_mut_ptr());
        (result == 0).then(|| size.assume_init())?
    };
    (size.ws_row > 0 && size.ws_col > 0).then(|| (size.ws_row.into(), size.ws_col.into()))
}

fn line(mut from: impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    from.read_line(&mut line)?;
    Ok(line.trim_end_matches(['\n', '\r']).to_owned())
}

/// Disables the echo of a terminal until it is dropped.
struct EchoOff {
    fd: RawFd,
    before: Option<libc::termios>,
}

impl EchoOff {
    fn new(fd: RawFd) -> EchoOff {
        let mut before = MaybeUninit::<libc::termios>::zeroed();
        // SAFETY: the pointer is valid for the call, and all-zero bytes are a valid `termios`; the result is
        // used only if the call succeeded.
        let before = unsafe { (libc::tcgetattr(fd, before.as_mut_ptr()) == 0).then(|| before.assume_init()) };
        if let Some(mut silent) = before {
            silent.c_lflag &= !libc::ECHO;
            // SAFETY: the pointer is valid for the call, and the structure came from tcgetattr.
            unsafe { libc::tcsetattr(fd, libc::TCSAFLUSH, &raw const silent) };
        }
        EchoOff { fd, before }
    }
}

impl Drop for EchoOff {
    fn drop(&mut self) {
        if let Some(before) = &self.before {
            // SAFETY: as above. The terminal is still open, because callers drop this value first.
            unsafe { libc::tcsetattr(self.fd, libc::TCSAFLUSH, &raw const *before) };
        }
    }
}
