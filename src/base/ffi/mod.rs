//! Safe wrappers around C libraries.

#[cfg(feature = "gss")]
pub mod gss;
pub mod openssl;
#[cfg(feature = "pam")]
pub mod pam;
