//! Decides who may log in, and logs pgbalancer in to the servers.
//!
//! A login is a state machine: message bytes and random bytes go in, message bytes come out. Sessions and the blocking client
//! (`pgclient`) drive these state machines. Only `external`, `gss`, `oauth` and `pgclient` do I/O on connections.
//!
//! * **Main types:** `Hba` has the rules of `pool_hba.conf`. `ClientLogin` authenticates a client, and `ServerLogin` answers
//!   a server. `pgclient::client::Client` is the PostgreSQL client of the checks, the recovery and `auth_query`.
//! * **Must not know:** sessions, the pool, routing and failover.
//! * **Read first:** `auth/client_login.rs`, then its caller `proxy/session/login/authentication.rs`.
//!
//! # Where to find what
//!
//! | Question | File |
//! |---|---|
//! | Which authentication method applies to a client? | `find_rule` in `auth/hba/mod.rs`, `auth/hba/rule.rs` |
//! | Is the password of a client correct? | `auth/client_login.rs`, `auth/scram/server.rs` |
//! | Whom does a server admit that asks for no password? | `auth/local_trust.rs` |
//! | Where does the stored password come from? | `auth/pool_passwd.rs`, `auth/pgclient/auth_query.rs` |
//! | How are LDAP, PAM, Kerberos and OAuth logins checked? | `auth/external/mod.rs`, `auth/gss/mod.rs`, `auth/oauth/mod.rs` |
//! | Why can a client not tell whether a user exists? | `auth/scram/mock.rs` |
//! | Why does a role with many SCRAM iterations delay no other user? | `auth/scram/derivation.rs` |
//! | How is password guessing slowed down? | `state/shm/auth_throttle.rs` |
//! | How does pgbalancer log in to a server? | `auth/server_login.rs`; with expiring passwords, `auth/server_password.rs` |
//! | Who may log in to the REST API and to PCP? | `auth/rest_users.rs`, `auth/token.rs`, `auth/pcp_conf.rs` |
//! | When is the login link of the dashboard valid? | `auth/login_link.rs` |
//! | Which parameters must be equal on all servers? | `auth/pgclient/server_defaults.rs` |
//! | Is a user still a superuser? | `auth/pgclient/superuser.rs` |
//!
//! # Passwords and files
//!
//! * Passwords are wiped when dropped, and never appear in `Debug` output.
//! * Each login compares the modification time of `pool_passwd`, and reads the file again if it has changed. This runs in the
//!   event loop.
#![forbid(unsafe_code)]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(not(test), warn(clippy::too_many_lines))]

pub mod client_login;
pub mod external;
pub mod gss;
pub mod hba;
mod jwt_crypto;
pub mod local_trust;
pub mod login_link;
pub mod md5;
pub mod oauth;
pub mod password;
pub mod pcp_conf;
pub mod pgclient;
pub mod pool_key;
pub mod pool_passwd;
mod refreshing_cache;
pub mod rest_users;
pub mod scram;
mod secret_table;
pub mod server_login;
pub mod server_password;
pub mod token;

/// Returns the non-empty, non-comment lines of a user file, with their numbers. Blanks at the end stay, because they may belong to
/// a password.
fn entries(content: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let lines = content.split(|byte| *byte == b'\n');
    let lines = lines.map(|line| line.strip_suffix(b"\r").unwrap_or(line).trim_ascii_start());
    (1..).zip(lines).filter(|(_, line)| !line.is_empty() && !line.starts_with(b"#"))
}
