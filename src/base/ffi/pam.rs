//! Password and account checks with libpam. Calls block as long as the modules do, and these may sleep on
//! purpose after a wrong password: never call this in an event loop.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr;

use zeroize::Zeroizing;

const SUCCESS: c_int = 0;
/// The only number here in which OpenPAM differs from Linux-PAM.
const CONVERSATION_ERROR: c_int = if cfg!(target_os = "linux") { 19 } else { 6 };
const RHOST: c_int = 4;

// Message styles (pam_appl.h of Linux-PAM).
const PROMPT_ECHO_OFF: c_int = 1;
const ERROR_MSG: c_int = 3;
const TEXT_INFO: c_int = 4;

/// Maximum number of messages in one call (PAM_MAX_NUM_MSG).
const MOST_MESSAGES: c_int = 32;

#[repr(C)]
struct Message {
    style: c_int,
    text: *const c_char,
}

#[repr(C)]
struct Response {
    text: *mut c_char,
    code: c_int,
}

#[repr(C)]
struct Conversation {
    call: unsafe extern "C" fn(c_int, *mut *const Message, *mut *mut Response, *mut c_void) -> c_int,
    data: *mut c_void,
}

/// Opaque `pam_handle_t`.
enum Handle {}

#[link(name = "pam")]
unsafe extern "C" {
    fn pam_start(
        service: *const c_char,
        user: *const c_char,
        conversation: *const Conversation,
        handle: *mut *mut Handle,
    ) -> c_int;
    fn pam_end(handle: *mut Handle, status: c_int) -> c_int;
    fn pam_set_item(handle: *mut Handle, item: c_int, value: *const c_void) -> c_int;
    fn pam_authenticate(handle: *mut Handle, flags: c_int) -> c_int;
    fn pam_acct_mgmt(handle: *mut Handle, flags: c_int) -> c_int;
    fn pam_strerror(handle: *mut Handle, code: c_int) -> *const c_char;
}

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
    let conversation = Conversation { call: converse, data: password.as_ptr().cast_mut().cast() };
    let mut handle = ptr::null_mut();
    // SAFETY: the strings end with NUL; they, the conversation and the password live until pam_end.
    let started = unsafe { pam_start(service.as_ptr(), user.as_ptr(), &conversation, &mut handle) };
    if started != SUCCESS || handle.is_null() {
        return Err(format!("could not create PAM authenticator: {}", text(handle, started)));
    }
    let status = host.as_ref().map_or(SUCCESS, |host| {
        // SAFETY: the handle comes from pam_start; PAM copies the string.
        unsafe { pam_set_item(handle, RHOST, host.as_ptr().cast()) }
    });
    let mut failed = (status != SUCCESS).then_some(("pam_set_item(PAM_RHOST)", status));
    let steps: [(&str, unsafe extern "C" fn(*mut Handle, c_int) -> c_int); 2] =
        [("pam_authenticate", pam_authenticate), ("pam_acct_mgmt", pam_acct_mgmt)];
    for (name, step) in steps {
        if failed.is_none() {
            // SAFETY: the handle comes from pam_start, and all data of its conversation is alive.
            let status = unsafe { step(handle, 0) };
            failed = (status != SUCCESS).then_some((name, status));
        }
    }
    let result = match failed {
        Some((step, status)) => Err(format!("{step} failed: {}", text(handle, status))),
        None => Ok(()),
    };
    // SAFETY: the handle comes from pam_start and is not used again.
    unsafe { pam_end(handle, failed.map_or(SUCCESS, |(_, status)| status)) };
    result
}

fn text(handle: *mut Handle, status: c_int) -> String {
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
    messages: *mut *const Message,
    responses: *mut *mut Response,
    data: *mut c_void,
) -> c_int {
    if !(1..=MOST_MESSAGES).contains(&count) {
        return CONVERSATION_ERROR;
    }
    let wanted = count as usize;
    // SAFETY: the array is zeroed, so all its pointers are null. PAM frees it.
    let answers = unsafe { libc::calloc(wanted, size_of::<Response>()) }.cast::<Response>();
    if answers.is_null() {
        return CONVERSATION_ERROR;
    }
    for at in 0..wanted {
        // SAFETY: Linux-PAM passes `count` pointers to messages.
        let style = unsafe { (**messages.add(at)).style };
        match style {
            PROMPT_ECHO_OFF => {
                // SAFETY: `data` is the password of `check`, which is still running; `at` is within the
                // array.
                unsafe { (*answers.add(at)).text = libc::strdup(data.cast::<c_char>()) };
            }
            ERROR_MSG | TEXT_INFO => {}
            _ => {
                // SAFETY: array and strings were allocated here (strings by strdup, or null) and are not
                // shared yet.
                unsafe {
                    (0..at).for_each(|at| libc::free((*answers.add(at)).text.cast()));
                    libc::free(answers.cast());
                }
                return CONVERSATION_ERROR;
            }
        }
    }
    // SAFETY: PAM passes a valid pointer for the result.
    unsafe { *responses = answers };
    SUCCESS
}
