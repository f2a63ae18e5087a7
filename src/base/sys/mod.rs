//! Safe wrappers around the operating system: processes, signals, sockets, process title, clock.
//!
//! One of three places where `unsafe` is allowed. Must not depend on the rest of the program, not even on the
//! log or the configuration.
//!
//! What only Linux has is in `linux`. Other systems get the same items from `portable`, and so does Linux with the Cargo
//! feature `portable`, which lets the tests run that code.

#[cfg_attr(all(target_os = "linux", not(feature = "portable")), path = "linux/mod.rs")]
#[cfg_attr(any(not(target_os = "linux"), feature = "portable"), path = "portable/mod.rs")]
mod backend;
#[cfg(target_os = "macos")]
mod macos;

pub mod async_fd;
pub mod capabilities;
pub mod clock;
pub mod command;
pub mod command_user;
pub mod dns;
pub mod file;
pub mod file_lock;
pub mod host;
pub mod host_addresses;
pub mod inherited_fds;
pub mod interfaces;
pub mod limits;
pub mod memory;
pub mod names;
pub mod notify;
pub mod other_process;
pub mod pipe;
pub mod poll;
pub mod poller;
pub mod process;
pub mod random;
pub mod run_state;
pub mod shell;
pub mod shortage;
pub mod signals;
pub mod socket;
pub mod state_file;
pub mod support;
pub mod syslog;
pub mod terminal;
pub mod threads;
pub mod ticker;
pub mod title;
pub mod twin_file;
pub mod usage;
pub mod user_file;
