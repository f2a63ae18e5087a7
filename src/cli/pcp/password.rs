//! Reads the PCP password from the terminal or from `.pcppass`.

use super::super::passfile;
use base::sys::terminal;

/// Prompts for the password; empty without a terminal.
pub(super) fn prompt() -> String {
    terminal::read_hidden("Password: ").unwrap_or_default()
}

/// Returns the password for a server and user from the password file; empty if there is none.
pub(super) fn from_file(host: &str, port: u16, user: &str) -> String {
    let path = passfile::path("PCPPASSFILE", ".pcppass");
    path.and_then(|path| passfile::password(&path, &[host, &port.to_string(), user])).unwrap_or_default()
}
