//! Finds the addresses of a host name, and keeps them while DNS fails: the name server may be down while the host is not.
//!
//! | | The last answer |
//! |---|---|
//! | Key | the name, in all processes: a process may need a name for the first time while DNS fails |
//! | Source | each lookup that gives addresses, or says that the name does not exist |
//! | End | the next such lookup; a timeout or a temporary failure changes nothing |
//! | If unknown or displaced | the lookup fails |

use std::ffi::{CStr, CString, c_int};
use std::net::IpAddr;
use std::sync::OnceLock;
use std::time::Duration;
use std::{io, ptr};

use nix::sys::socket::{SockaddrLike, SockaddrStorage};
use thiserror::Error;

use super::shortage;

/// Time for which a lookup is awaited if earlier addresses are known.
pub const LOOKUP_PATIENCE: Duration = Duration::from_secs(1);

/// Memory for the last answers. An answer without addresses says that the name does not exist.
pub trait AnswerStore: Send + Sync {
    /// Replaces the answer for a name.
    fn store(&self, name: &str, addresses: &[IpAddr]);
    /// Returns the answer for a name.
    fn find(&self, name: &str) -> Option<Vec<IpAddr>>;
}

static ANSWERS: OnceLock<Box<dyn AnswerStore>> = OnceLock::new();

/// Why a name has no addresses.
#[derive(Clone, Debug, Error)]
pub enum HostError {
    /// The name does not exist, or has no address.
    #[error("{0}")]
    NoSuchName(String),
    /// The name servers have failed, or have not answered.
    #[error("{0}")]
    Temporary(String),
    /// This host lacks resources such as file descriptors.
    #[error("{0}")]
    Shortage(String),
}

/// Makes this process and its later children keep the answers in this store. Without one, none is kept.
pub fn keep_answers_in(store: impl AnswerStore + 'static) {
    ANSWERS.get_or_init(|| Box::new(store));
}

/// Returns the addresses of the last answer for a name; none if that has said that the name does not exist.
pub fn last_answer(name: &str) -> Option<Vec<IpAddr>> {
    ANSWERS.get()?.find(name)
}

/// Returns the addresses of a name, or its last ones after a temporary failure.
///
/// Blocks on name servers: never call it in an event loop.
///
/// # Errors
/// The name does not exist, or the lookup has failed and no addresses are known.
pub fn look_up(name: &str) -> Result<Vec<IpAddr>, HostError> {
    let answer = ask_resolver(name);
    let Some(answers) = ANSWERS.get() else { return answer };
    match &answer {
        Ok(addresses) => answers.store(name, addresses),
        Err(HostError::NoSuchName(_)) => answers.store(name, &[]),
        Err(HostError::Temporary(text)) => match answers.find(name) {
            Some(last) if last.is_empty() => return Err(HostError::NoSuchName(text.clone())),
            Some(last) => return Ok(last),
            None => {}
        },
        Err(HostError::Shortage(_)) => {}
    }
    answer
}

/// Calls getaddrinfo. The standard library hides the code of its error.
fn ask_resolver(name: &str) -> Result<Vec<IpAddr>, HostError> {
    let name = CString::new(name).map_err(|error| HostError::NoSuchName(error.to_string()))?;
    // SAFETY: zero is valid for all fields, which are numbers and pointers.
    let mut hints: libc::addrinfo = unsafe { std::mem::zeroed() };
    hints.ai_socktype = libc::SOCK_STREAM;
    let mut list = ptr::null_mut();
    // SAFETY: the name ends with NUL, and all arguments live until the call returns.
    let code = unsafe { libc::getaddrinfo(name.as_ptr(), ptr::null(), &raw const hints, &raw mut list) };
    if code != 0 {
        return Err(classify(code));
    }
    let mut addresses = Vec::new();
    let mut next = list;
    // SAFETY: each entry is valid until the list is freed, and the last one is followed by a null pointer.
    while let Some(entry) = unsafe { next.as_ref() } {
        // SAFETY: the address has the given length.
        let address = unsafe { SockaddrStorage::from_raw(entry.ai_addr, Some(entry.ai_addrlen)) };
        addresses.extend(address.as_ref().and_then(ip_of));
        next = entry.ai_next;
    }
    // SAFETY: the list is from getaddrinfo, and is not used again.
    unsafe { libc::freeaddrinfo(list) };
    Ok(addresses)
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    match address.as_sockaddr_in() {
        Some(v4) => Some(v4.ip().into()),
        None => Some(address.as_sockaddr_in6()?.ip().into()),
    }
}

/// Returns the error for a code of getaddrinfo. Must follow that call at once, because it reads `errno`.
fn classify(code: c_int) -> HostError {
    let text = if code == libc::EAI_SYSTEM {
        io::Error::last_os_error().to_string()
    } else {
        // SAFETY: the function returns a static text for any code.
        let reason = unsafe { CStr::from_ptr(libc::gai_strerror(code)) };
        format!("failed to lookup address information: {}", reason.to_string_lossy())
    };
    // Without descriptors, the resolver reports that the name does not exist.
    if let Some(shortage) = shortage::find_shortage() {
        return HostError::Shortage(shortage.to_string());
    }
    match code {
        libc::EAI_NONAME | libc::EAI_NODATA => HostError::NoSuchName(text),
        _ => HostError::Temporary(text),
    }
}
