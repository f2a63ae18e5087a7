//! How pgbalancer talks to the operating system and the wire.

#[allow(unsafe_code)]
pub mod ffi;
#[forbid(unsafe_code)]
pub mod http_client;
#[forbid(unsafe_code)]
pub mod identity;
#[forbid(unsafe_code)]
pub mod log;
#[forbid(unsafe_code)]
pub mod net;
#[forbid(unsafe_code)]
pub mod report;
#[allow(unsafe_code)]
pub mod sys;
#[forbid(unsafe_code)]
pub mod tls;
#[forbid(unsafe_code)]
pub mod types;
#[forbid(unsafe_code)]
pub mod wire;
