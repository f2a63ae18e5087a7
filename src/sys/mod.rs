//! Safe wrappers around the operating system: processes, signals, sockets, process title, clock.
//!
//! One of three places where `unsafe` is allowed. Must not depend on the rest of the program, not even on the
//! log or the configuration. Linux-only features are here, each with a replacement for other systems.

pub mod async_fd;
pub mod clock;
pub mod command;
pub mod dns;
pub mod file;
pub mod host;
pub mod inherited_fds;
pub mod interfaces;
pub mod limits;
pub mod memory;
pub mod names;
pub mod notify;
pub mod other_process;
pub mod pipe;
pub mod poll;
pub mod process;
pub mod random;
pub mod ring;
pub mod rseq;
pub mod shell;
pub mod shortage;
pub mod signals;
pub mod socket;
pub mod state_file;
pub mod syslog;
pub mod terminal;
pub mod ticker;
pub mod title;
pub mod twin_file;
