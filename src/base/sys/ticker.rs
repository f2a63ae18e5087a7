//! Periodic timer as a readable descriptor, so that no wait needs a timeout of its own.
//!
//! For a busy process, one timer that keeps running is cheaper than setting and clearing a timer for each
//! wait.

pub use super::backend::Ticker;

#[cfg(test)]
mod tests {
    use super::*;
    use nix::poll::{PollFd, PollFlags, poll};
    use std::os::fd::AsFd;
    use std::time::Duration;

    #[test]
    fn timer_ticks_only_while_it_is_on() {
        let mut ticker = Ticker::new().unwrap();
        let ticks = |ticker: &Ticker, millis: u16| {
            poll(&mut [PollFd::new(ticker.as_fd(), PollFlags::POLLIN)], millis).unwrap() == 1
        };
        assert!(!ticks(&ticker, 20));
        ticker.set_period(Some(Duration::from_millis(5))).unwrap();
        for _ in 0..2 {
            assert!(ticks(&ticker, 5000));
            ticker.consume_ticks();
        }
        ticker.set_period(None).unwrap();
        ticker.consume_ticks();
        assert!(!ticks(&ticker, 20));
    }
}
