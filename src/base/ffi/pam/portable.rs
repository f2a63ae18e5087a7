//! Declarations of libpam for macOS and the BSDs, where the `pam` crate does not compile. The names are those of `pam::ffi`.

#![allow(non_camel_case_types)]

use std::ffi::{c_char, c_int, c_void};

pub(super) const PAM_SUCCESS: c_int = 0;
/// The only number here in which OpenPAM differs from Linux-PAM, on which `scripts/test --portable` runs this code.
pub(super) const PAM_CONV_ERR: c_int = if cfg!(target_os = "linux") { 19 } else { 6 };
pub(super) const PAM_RHOST: c_int = 4;
pub(super) const PAM_PROMPT_ECHO_OFF: c_int = 1;
pub(super) const PAM_ERROR_MSG: c_int = 3;
pub(super) const PAM_TEXT_INFO: c_int = 4;
pub(super) const PAM_MAX_NUM_MSG: c_int = 32;

#[repr(C)]
pub(super) struct pam_message {
    pub(super) msg_style: c_int,
    msg: *const c_char,
}

#[repr(C)]
pub(super) struct pam_response {
    pub(super) resp: *mut c_char,
    resp_retcode: c_int,
}

#[repr(C)]
pub(super) struct pam_conv {
    pub(super) conv: Option<
        unsafe extern "C" fn(c_int, *mut *const pam_message, *mut *mut pam_response, *mut c_void) -> c_int,
    >,
    pub(super) appdata_ptr: *mut c_void,
}

pub(super) enum pam_handle_t {}

#[link(name = "pam")]
unsafe extern "C" {
    pub(super) fn pam_start(
        service: *const c_char,
        user: *const c_char,
        conversation: *const pam_conv,
        handle: *mut *mut pam_handle_t,
    ) -> c_int;
    pub(super) fn pam_end(handle: *mut pam_handle_t, status: c_int) -> c_int;
    pub(super) fn pam_set_item(handle: *mut pam_handle_t, item: c_int, value: *const c_void) -> c_int;
    pub(super) fn pam_authenticate(handle: *mut pam_handle_t, flags: c_int) -> c_int;
    pub(super) fn pam_acct_mgmt(handle: *mut pam_handle_t, flags: c_int) -> c_int;
    pub(super) fn pam_strerror(handle: *mut pam_handle_t, code: c_int) -> *const c_char;
}
