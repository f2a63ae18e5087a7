//! OpenSSL functions that the openssl crate does not wrap.

use openssl::error::ErrorStack;
use openssl::ssl::SslContextBuilder;

/// Length of session ticket name, HMAC key and cipher key (`SSL_CTX_set_tlsext_ticket_keys(3)`).
pub(crate) const TICKET_KEYS: usize = 80;

/// `SSL_CTRL_SET_TLSEXT_TICKET_KEYS` of `openssl/ssl.h`.
const SET_TICKET_KEYS: libc::c_int = 59;

/// Uses OpenSSL's built-in Diffie-Hellman parameters that match the strength of the certificate's key.
pub(crate) fn set_dh_auto(builder: &mut SslContextBuilder) {
    // SAFETY: the builder owns a live context.
    unsafe { openssl_sys::SSL_CTX_set_dh_auto(builder.as_ptr(), 1) };
}

/// Sets the keys for session tickets. Processes with the same keys accept each other's tickets.
///
/// # Errors
/// OpenSSL's error stack.
pub(crate) fn set_ticket_keys(
    builder: &mut SslContextBuilder,
    keys: &[u8; TICKET_KEYS],
) -> Result<(), ErrorStack> {
    let mut keys = *keys;
    // SAFETY: the builder owns a live context; OpenSSL reads that many bytes and keeps copies.
    let done = unsafe {
        openssl_sys::SSL_CTX_ctrl(
            builder.as_ptr(),
            SET_TICKET_KEYS,
            TICKET_KEYS as libc::c_long,
            keys.as_mut_ptr().cast(),
        )
    };
    zeroize::Zeroize::zeroize(&mut keys);
    if done == 1 { Ok(()) } else { Err(ErrorStack::get()) }
}
