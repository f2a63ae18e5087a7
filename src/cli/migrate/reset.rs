//! Converts the settings that decide what happens to the state of a session when its server connection is released.
//!
//! With `pool_mode = transaction`, pgbouncer releases the connection after each transaction, and three settings can make it
//! clear that connection. An application may rely on that: its `SET app.tenant` ends with the transaction. pgbalancer keeps
//! the settings of a client until it disconnects, so the next request would see the tenant's rows. Such a file is refused.

use super::databases::PoolModes;
use super::ini::Ini;
use super::output::Converted;

const DEFAULT_RESET_QUERY: &str = "DISCARD ALL";

/// Values of `server_check_query` that certainly change nothing.
const EMPTY_CHECKS: [&str; 3] = ["", "<empty>", "select 1"];

/// Writes the reset of connections in session mode, and refuses a reset after each transaction.
pub(super) fn convert(ini: &Ini, modes: PoolModes, out: &mut Converted) {
    let query = |key| ini.get(key).map(|text| text.trim_end_matches([';', ' ']));
    let reset_query = query("server_reset_query").unwrap_or(DEFAULT_RESET_QUERY);
    let uses_connections_once = ini.is_zero("server_lifetime");
    if modes.has_shared_pools {
        let checks_each_time = ini.is_zero("server_check_delay")
            && query("server_check_query")
                .is_some_and(|check| !EMPTY_CHECKS.iter().any(|empty| empty.eq_ignore_ascii_case(check)));
        for (key, may_reset) in [
            ("server_reset_query_always", ini.is_on("server_reset_query_always") && !reset_query.is_empty()),
            ("server_lifetime", uses_connections_once),
            ("server_check_delay", checks_each_time),
        ] {
            if let Some(value) = ini.get(key).filter(|_| may_reset) {
                out.error(
                    format_args!("{key} = {value}"),
                    "pgbouncer can clear a session after each transaction, but pgbalancer keeps its settings and locks until the \
                     client disconnects; use SET LOCAL and transaction-level locks in the application",
                );
            }
        }
    } else if uses_connections_once {
        out.set("connection_cache", "off");
    }
    // Other pools have never run this query, and pgbalancer needs the full reset for them.
    if modes.has_session_pools {
        match reset_query {
            DEFAULT_RESET_QUERY => {}
            "" => {
                out.note("server_reset_query", "is empty, but pgbalancer runs DISCARD ALL after each session")
            }
            query => out.set_text("reset_query_list", &format!("ABORT;{query}")),
        }
    }
}
