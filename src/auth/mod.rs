//! Client authentication, and logins to servers.
//! Except for `external`, `gss` and `oauth`, these modules perform no I/O on connections: message bytes and random bytes in,
//! message bytes out. Passwords are wiped when dropped and never appear in Debug output. The session and the
//! blocking client (`pgclient`) drive these state machines.

pub mod client_login;
pub mod external;
pub mod gss;
pub mod hba;
mod jwt_crypto;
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
pub mod server_login;
pub mod server_password;
pub mod token;

/// Returns the non-empty, non-comment lines of a user file, with their numbers.
fn entries(content: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let lines = content.split(|byte| *byte == b'\n');
    let lines = lines.map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    (1..).zip(lines).filter(|(_, line)| !line.is_empty() && !line.starts_with(b"#"))
}
