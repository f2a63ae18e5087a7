//! Terminal in raw mode with the alternate screen. Dropping the value restores it.

use std::io::{self, IsTerminal, Read};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::sys::termios::{LocalFlags, SetArg, Termios, tcgetattr, tcsetattr};

use super::super::failure::Failure;
use super::super::output::print;
use base::sys::poll::readable;
use base::sys::signals::{self, Signals};
use base::sys::terminal;

const ENTER_ALTERNATE_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE_ALTERNATE_SCREEN: &str = "\x1b[?25h\x1b[?1049l";

const CTRL_C: u8 = 3;
const CTRL_D: u8 = 4;

/// Terminal size if it is unknown.
const DEFAULT_SIZE: (usize, usize) = (24, 80);

/// Key pressed by the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    /// None within the time limit.
    None,
    /// `q`, Ctrl-C or Ctrl-D.
    Quit,
}

pub(super) struct Screen {
    saved_termios: Termios,
    signals: Signals,
}

impl Screen {
    pub(super) fn open() -> Result<Screen, Failure> {
        if !io::stdin().is_terminal() || !io::stdout().is_terminal() {
            return Err(Failure::Local("top needs a terminal; top --once prints one screen".to_owned()));
        }
        let failed = |error: io::Error| Failure::Local(format!("the terminal cannot be used: {error}"));
        // Signals are blocked so that the terminal is restored before the program ends.
        let signals = signals::block().and_then(|()| Signals::new()).map_err(failed)?;
        let before = tcgetattr(io::stdin()).map_err(|error| failed(error.into()))?;
        let mut raw = before.clone();
        raw.local_flags.remove(LocalFlags::ICANON | LocalFlags::ECHO | LocalFlags::ISIG);
        tcsetattr(io::stdin(), SetArg::TCSAFLUSH, &raw).map_err(|error| failed(error.into()))?;
        print(ENTER_ALTERNATE_SCREEN);
        Ok(Screen { saved_termios: before, signals })
    }

    pub(super) fn size(&self) -> (usize, usize) {
        terminal::size(io::stdout().as_fd()).unwrap_or(DEFAULT_SIZE)
    }

    /// Overwrites the screen.
    pub(super) fn draw(&self, text: &str) {
        let lines = text.replace('\n', "\x1b[K\r\n");
        print(&format!("\x1b[H{lines}\x1b[J"));
    }

    /// Waits for a key, a signal that ends the program, or the timeout.
    pub(super) fn wait(&self, time: Duration) -> Result<Key, Failure> {
        let failed = |error: io::Error| Failure::Local(format!("the terminal cannot be read: {error}"));
        let end = Instant::now() + time;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            let [typed, signal] =
                readable([io::stdin().as_fd(), self.signals.as_fd()], Some(left)).map_err(failed)?;
            if signal && self.signals.read().is_some_and(|signal| signal.number() != signals::WAKE) {
                return Ok(Key::Quit);
            }
            if typed {
                let mut bytes = [0; 64];
                let count = io::stdin().read(&mut bytes).map_err(failed)?;
                if is_quit_key(bytes.get(..count).unwrap_or_default()) {
                    return Ok(Key::Quit);
                }
            }
            if left.is_zero() {
                return Ok(Key::None);
            }
        }
    }
}

/// True for `q`, Ctrl-C, Ctrl-D, or the end of input.
fn is_quit_key(typed: &[u8]) -> bool {
    typed.is_empty() || typed.iter().any(|byte| matches!(*byte, b'q' | b'Q' | CTRL_C | CTRL_D))
}

impl Drop for Screen {
    fn drop(&mut self) {
        print(LEAVE_ALTERNATE_SCREEN);
        // The terminal may be closed.
        let _ = tcsetattr(io::stdin(), SetArg::TCSAFLUSH, &self.saved_termios);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quit_keys_are_recognized() {
        for (typed, expected) in [(b"q" as &[u8], true), (b"\x03", true), (b"", true), (b"x\x1b[A", false)] {
            assert_eq!(is_quit_key(typed), expected);
        }
    }
}
