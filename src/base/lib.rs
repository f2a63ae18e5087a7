//! Talks to the operating system and the wire: sockets, TLS, the log, and PostgreSQL's protocol.
//!
//! * **Main types:** `net::Net` has all sockets of a process, and reports `net::Event`s. `wire::frame::Header` has the type and
//!   length of a message. `wire::ResponseReader` splits the output of a server into messages.
//! * **Must not know:** any other area. Settings arrive as arguments, never as the configuration.
//! * **Read first:** `base/net/mod.rs`, then `base/wire/mod.rs`.
//!
//! # Where to find what
//!
//! | Question | File |
//! |---|---|
//! | How is a message of a client or a server parsed or built? | `base/wire/frontend.rs`, `base/wire/backend.rs` |
//! | Is the first packet a login, a cancel request or a request for TLS? | `base/wire/startup.rs` |
//! | How are sockets read and written? | `base/net/reactor.rs`, over `base/net/epoll.rs` |
//! | How does a socket get to another worker? | `base/net/mail.rs` |
//! | How is a host name resolved without blocking? | `base/net/dns.rs` |
//! | How do the `ssl_*` parameters reach OpenSSL? | `base/tls/context.rs` |
//! | How does each process get renewed certificates? | `base/tls/renewal.rs` |
//! | Which records reach the log, and in which format? | `base/log/mod.rs` |
//! | How is a report declared once for SHOW, REST, `bctl` and the dashboard? | `base/report.rs` |
//! | How does a file survive a power failure or a full disk? | `base/sys/file.rs`, `base/sys/twin_file.rs` |
//! | How is a file of a user read, whatever editor has saved it? | `base/sys/user_file.rs` |
//! | How may a stored format or a message change, so that other versions still read it? | `base/stored.rs` |
//! | What differs on systems other than Linux? | `base/sys/portable/mod.rs`, `base/sys/support.rs` |
//! | Where are PAM, Kerberos and raw OpenSSL functions called? | `base/ffi/mod.rs` |
//!
//! # Sockets and TLS
//!
//! * TLS runs over memory buffers, so the code for sockets knows nothing of it. All processes share the keys of session
//!   tickets.
//! * **Invariant:** An idle connection has no buffer.
//! * **Invariant:** Data sent unencrypted before a TLS handshake is never treated as part of the encrypted data.
#![deny(unsafe_code)]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(not(test), warn(clippy::too_many_lines))]

#[forbid(unsafe_code)]
pub mod escape;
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
#[forbid(unsafe_code)]
pub mod stored;
#[allow(unsafe_code)]
pub mod sys;
#[forbid(unsafe_code)]
pub mod tls;
#[forbid(unsafe_code)]
pub mod types;
#[forbid(unsafe_code)]
pub mod wire;
