//! Protects a running server that is in use.
//!
//! A later timeline does not prove that a server was replaced. After a drill, a promoted standby has one, and `--primary` on the
//! wrong host would rewind the working primary. Its clients and standbys tell the difference.

use std::io::{self, IsTerminal};

use serde::Deserialize;

use super::login::{Login, rewind_settings};
use super::primary::Primary;
use super::server::{LocalServer, lsn_text};
use super::{Address, Options, Result, say};
use state::position::Lsn;

/// Returns [`Usage`]. Without `pg_monitor`, the processes of other users have no type. The checks of pgbalancer are no clients.
const USAGE: &str = "SELECT json_build_object('standbys', (SELECT count(*) FROM pg_stat_replication), \
    'clients', count(*) FILTER (WHERE coalesce(backend_type = 'client backend', datid IS NOT NULL AND usesysid IS NOT NULL) \
        AND application_name !~ '^pgbalancer'), \
    'position', CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END - '0/0') \
    FROM pg_stat_activity";

#[derive(Deserialize)]
struct Usage {
    clients: u64,
    standbys: u64,
    position: Lsn,
}

impl Usage {
    fn parse(answer: Result<String>) -> Result<Usage> {
        serde_json::from_str(&answer?).map_err(|error| error.to_string())
    }
}

/// Queries the server on this host: as its owner on the socket, or else with the login for pg_rewind.
pub(super) fn query_own(server: &LocalServer, options: &Options, sql: &str) -> Result<String> {
    let port = server.port.parse().map_err(|_| "its port is invalid")?;
    let [socket, listener] = server.local_hosts()?.map(|host| Address { host, port });
    let as_owner = Login::new(vec![("dbname".to_owned(), "postgres".to_owned())], &socket)?;
    as_owner.query(server, sql).or_else(|_| {
        let mut settings = rewind_settings(server, &options.login)?;
        // Its certificate has another name.
        settings.push(("sslmode".to_owned(), "prefer".to_owned()));
        Login::checked(settings, &listener)?.query(server, sql)
    })
}

/// Returns a line about one of the two servers. `fork`: the position up to which both have the same WAL.
fn describe(name: &str, usage: &Result<Usage>, fork: Option<Lsn>) -> String {
    match (usage, fork) {
        (Err(why), _) => format!("  {name}: its use is unknown: {why}"),
        (Ok(Usage { clients, standbys, position }), fork) => {
            let own = fork.map(|fork| {
                format!(
                    ", and {} bytes of WAL after {} that the other one lacks",
                    position.saturating_sub(fork),
                    lsn_text(fork)
                )
            });
            format!("  {name}: {clients} clients, {standbys} standbys{}", own.unwrap_or_default())
        }
    }
}

/// Fails unless the running server is unused, or the operator has agreed to stop it.
pub(super) fn confirm_stop(options: &Options, server: &LocalServer, primary: &Primary) -> Result<()> {
    let own = Usage::parse(query_own(server, options, USAGE));
    if own.as_ref().is_ok_and(|it| it.clients + it.standbys == 0) {
        return Ok(());
    }
    let fork = primary.branch.shared_with(&server.branch).filter(|fork| *fork < Lsn::MAX);
    let sides = format!(
        "this server runs, and may be in use; it would lose all that {} lacks\n{}\n{}",
        primary.address,
        describe("this server", &own, fork),
        describe(&primary.address.to_string(), &Usage::parse(primary.login.query(server, USAGE)), fork)
    );
    if !options.stop_running {
        return Err(format!("{sides}\nif this is the server to rebuild, add --stop-running"));
    }
    say(&sides);
    if !io::stdin().is_terminal() {
        return Ok(());
    }
    match crate::bctl::ask_yes("stop and rebuild this server") {
        Ok(true) => Ok(()),
        Ok(false) => Err("the answer was no".to_owned()),
        Err(error) => Err(format!("could not read the answer: {error}")),
    }
}
