//! Errors caused by a lack of resources on this host, such as file descriptors. They tell nothing about a
//! server, so they must not count against it.
#![forbid(unsafe_code)]

use std::fs::File;
use std::io;

/// True if an attempt to connect failed only because this host or process lacks resources.
pub fn is_shortage(error: &io::Error) -> bool {
    is_severe(error) || lacks_address(error)
}

/// Returns the error if no file can be opened now. A name lookup fails then without giving this reason.
pub(crate) fn find_shortage() -> Option<io::Error> {
    File::open("/dev/null").err().filter(is_shortage)
}

/// Returns the error that tells most about a host of which several addresses have failed.
///
/// A shortage comes first: then it is unknown whether the server responds at this address. A missing local
/// address or port comes last, as it is normal for IPv6 addresses on hosts without IPv6.
pub fn choose_error(previous: Option<io::Error>, error: io::Error) -> io::Error {
    let rank = |error: &io::Error| if is_severe(error) { 2 } else { u8::from(!lacks_address(error)) };
    previous.filter(|previous| rank(previous) > rank(&error)).unwrap_or(error)
}

/// True if there are too few descriptors, buffers or memory.
fn is_severe(error: &io::Error) -> bool {
    // ENOSPC: epoll may watch no further descriptors.
    const CODES: [i32; 5] = [libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::ENOBUFS, libc::ENOSPC];
    error.raw_os_error().is_some_and(|code| CODES.contains(&code))
}

/// True if there is no local address or port for the connection.
fn lacks_address(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EADDRNOTAVAIL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_this_host_are_shortages() {
        let is_local = |code| is_shortage(&io::Error::from_raw_os_error(code));
        assert!([libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::EADDRNOTAVAIL].into_iter().all(is_local));
        // EAGAIN: the queue of a server's Unix socket is full.
        let remote = [libc::ECONNREFUSED, libc::ETIMEDOUT, libc::EHOSTUNREACH, libc::ENOENT, libc::EAGAIN];
        assert!(!remote.into_iter().any(is_local));
        assert!(!is_shortage(&io::ErrorKind::AddrNotAvailable.into()) && find_shortage().is_none());
    }

    #[test]
    fn refusal_outranks_missing_address_but_not_shortage() {
        let chosen = |codes: &[i32]| {
            let errors = codes.iter().map(|code| io::Error::from_raw_os_error(*code));
            errors.fold(None, |last, error| Some(choose_error(last, error)))?.raw_os_error()
        };
        let refused = libc::ECONNREFUSED;
        let no_address = libc::EADDRNOTAVAIL;
        assert_eq!(chosen(&[no_address, refused]), Some(refused));
        assert_eq!(chosen(&[refused, no_address]), Some(refused));
        assert_eq!(chosen(&[refused, libc::EMFILE]), Some(libc::EMFILE));
        assert_eq!(chosen(&[refused, libc::ETIMEDOUT]), Some(libc::ETIMEDOUT));
        assert_eq!(chosen(&[no_address]), Some(no_address));
    }
}
