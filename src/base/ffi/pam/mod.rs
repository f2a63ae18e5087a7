//! Password and account checks with libpam. Calls block as long as the modules do, and these may sleep on
//! purpose after a wrong password: never call this in an event loop.
//!
//! We use only the raw bindings of the `pam` crate. Its `Client` frees copies of the password without wiping them.

#[cfg(any(not(target_os = "linux"), feature = "portable"))]
mod portable;

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr;

#[cfg(all(target_os = "linux", not(feature = "portable")))]
use pam::ffi;
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
use portable as ffi;
use zeroize::Zeroizing;

use ffi::{
    PAM_CONV_ERR, PAM_ERROR_MSG, PAM_MAX_NUM_MSG, PAM_PROMPT_ECHO_OFF, PAM_RHOST, PAM_SUCCESS, PAM_TEXT_INFO,
    pam_acct_mgmt, pam_authenticate, pam_conv, pam_end, pam_handle_t, pam_message, pam_response,
    pam_set_item, pam_start, pam_strerror,
};

/// Checks password and account with a PAM service. `host` is the client's address, `None` for local clients.
///
/// # Errors
/// The failed PAM call and PAM's error text.
pub fn check(service: &str, user: &str, password: &str, host: Option<&str>) -> Result<(), String> {
    let no_nul = |_| "a name or the password contains a null byte".to_owned();
    let service = CString::new(service).map_err(no_nul)?;
    let user = CString::new(user).map_err(no_nul)?;
    let host = host.map(CString::new).transpose().map_err(no_nul)?;
    // Not into_bytes and back: each copy of the password must be wiped.
    let mut bytes = Zeroizing::new(Vec::with_capacity(password.len() + 1));
    bytes.extend_from_slice(password.as_bytes());
    bytes.push(0);
    let password =
        CStr::from_bytes_with_nul(&bytes).map_err(|_| "the password contains a null byte".to_owned())?;
    let conversation = pam_conv { conv: Some(converse), appdata_ptr: password.as_ptr().cast_mut().cast() };
    let mut handle = ptr::null_mut();
    // SAFETY: the strings end with NUL; they, the conversation and the password live until pam_end.
    let started = unsafe { pam_start(service.as_ptr(), user.as_ptr(), &conversation, &mut handle) };
    if started != PAM_SUCCESS || handle.is_null() {
        return Err(format!("could not create PAM authenticator: {}", text(handle, started)));
    }
    let status = host.as_ref().map_or(PAM_SUCCESS, |host| {
        // SAFETY: the handle comes from pam_start; PAM copies the string.
        unsafe { pam_set_item(handle, PAM_RHOST, host.as_ptr().cast()) }
    });
    let mut failed = (status != PAM_SUCCESS).then_some(("pam_set_item(PAM_RHOST)", status));
    let steps: [(&str, unsafe extern "C" fn(*mut pam_handle_t, c_int) -> c_int); 2] =
        [("pam_authenticate", pam_authenticate), ("pam_acct_mgmt", pam_acct_mgmt)];
    for (name, step) in steps {
        if failed.is_none() {
            // SAFETY: the handle comes from pam_start, and all data of its conversation is alive.
            let status = unsafe { step(handle, 0) };
            failed = (status != PAM_SUCCESS).then_some((name, status));
        }
    }
    let result = match failed {
        Some((step, status)) => Err(format!("{step} failed: {}", text(handle, status))),
        None => Ok(()),
    };
    // SAFETY: the handle comes from pam_start and is not used again.
    unsafe { pam_end(handle, failed.map_or(PAM_SUCCESS, |(_, status)| status)) };
    result
}

fn text(handle: *mut pam_handle_t, status: c_int) -> String {
    // SAFETY: Linux-PAM uses only the code and returns a constant string.
    let text = unsafe { pam_strerror(handle, status) };
    if text.is_null() {
        return format!("error {status}");
    }
    // SAFETY: not null, so a string that ends with NUL.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}

/// PAM conversation function: answers prompts without echo with the password and ignores messages. Other
/// prompts cannot be answered and end the conversation.
unsafe extern "C" fn converse(
    count: c_int,
    messages: *mut *const pam_message,
    responses: *mut *mut pam_response,
    data: *mut c_void,
) -> c_int {
    if !(1..=PAM_MAX_NUM_MSG).contains(&count) {
        return PAM_CONV_ERR;
    }
    let wanted = count as usize;
    // SAFETY: the array is zeroed, so all its pointers are null. PAM frees it.
    let answers = unsafe { libc::calloc(wanted, size_of::<pam_response>()) }.cast::<pam_response>();
    if answers.is_null() {
        return PAM_CONV_ERR;
    }
    for at in 0..wanted {
        // SAFETY: Linux-PAM passes `count` pointers to messages.
        let style = unsafe { (**messages.add(at)).msg_style };
        match style {
            PAM_PROMPT_ECHO_OFF => {
                // SAFETY: `data` is the password of `check`, which is still running; `at` is within the
                // array.
                unsafe { (*answers.add(at)).resp = libc::strdup(data.cast::<c_char>()) };
            }
            PAM_ERROR_MSG | PAM_TEXT_INFO => {}
            _ => {
                // SAFETY: array and strings were allocated here (strings by strdup, or null) and are not
                // shared yet.
                unsafe {
                    (0..at).for_each(|at| libc::free((*answers.add(at)).resp.cast()));
                    libc::free(answers.cast());
                }
                return PAM_CONV_ERR;
            }
        }
    }
    // SAFETY: PAM passes a valid pointer for the result.
    unsafe { *responses = answers };
    PAM_SUCCESS
}
