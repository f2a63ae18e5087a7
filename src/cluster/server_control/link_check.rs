//! Tests whether one server could stream from another one, for a switchover and for the rehearsal.
//!
//! Name service, firewall, CA file, password file and `pg_hba.conf` all depend on the host of the follower, so only a
//! connection from there is a proof. A superuser gets one with `COPY … TO PROGRAM`: the follower runs its own `psql` with the
//! `primary_conninfo` that a failover would give it. The connection requests no WAL and uses no slot.
//!
//! * The settings reach `psql` as a service file on its standard input. So no shell reads them, and `ps` shows no password.
//! * A standby cannot run `COPY … FROM`, so the error message returns in a temporary file.
//! * A name may lead to another server of the cluster. So the source must list the connection, which has a random name.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use super::demote::{BINDIR, run_on_server};
use super::{POLL_INTERVAL, constant, value};
use crate::probe::node_with_address;
use auth::pgclient::client::{Client, ClientError};
use auth::pgclient::conninfo;
use base::net::ServerAddress;
use base::sys::random;
use base::sys::shell::quote_word;
use state::config::Backend;

/// Time limit for one run of `psql`.
const RUN_LIMIT: Duration = Duration::from_secs(15);

const CONNECT_SECONDS: &str = "5";

/// Seconds for which the connection stays open. The second attempt is for a source that was too busy to see the first.
const HOLD_SECONDS: [&str; 2] = ["0.2", "3"];

/// Settings of the session that keep one statement with a password out of logs and statistics.
const UNLOGGED: [(&str, &str); 7] = [
    ("log_statement", "none"),
    ("log_min_error_statement", "panic"),
    ("log_min_duration_statement", "-1"),
    ("log_min_duration_sample", "-1"),
    ("log_transaction_sample_rate", "0"),
    ("track_activities", "off"),
    ("pg_stat_statements.track", "none"),
];

/// Options of libpq.
pub type Options = BTreeMap<String, String>;

/// The result of a test, with its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Link {
    Works,
    Fails(String),
    Unknown(String),
}

/// Returns the options with which a server with this `primary_conninfo` would reach a source; `None` if they are unknown.
pub fn options_towards(old: &str, source: &Backend) -> Option<Options> {
    let ServerAddress { host, port } = source.replication_address();
    if let Some(new) = conninfo::with_address(old, &host, port) {
        return conninfo::options(&new);
    }
    // A list of hosts stays as it is.
    let mut options = conninfo::options(old).filter(|options| !options.contains_key("hostaddr"))?;
    let hosts = options.remove("host")?;
    let ports = options.remove("port").unwrap_or_default();
    let ports = ports.split(',').map(|port| port.parse().unwrap_or(5432)).cycle();
    let wanted = std::slice::from_ref(source);
    let (host, port) =
        hosts.split(',').zip(ports).find(|(host, port)| node_with_address(host, *port, wanted).is_some())?;
    options.extend([("host".to_owned(), host.to_owned()), ("port".to_owned(), port.to_string())]);
    Some(options)
}

/// Returns the service file for a connection like that of a WAL receiver; `None` if its syntax cannot express the options.
fn service_file(options: &Options, name: &str) -> Option<String> {
    let own = [
        ("replication", "true"),
        // The password file is searched for this name.
        ("dbname", "replication"),
        ("application_name", name),
        ("connect_timeout", CONNECT_SECONDS),
        // The source is still a standby.
        ("target_session_attrs", "any"),
    ];
    let mut all: BTreeMap<&str, &str> = options.iter().map(|(key, value)| (&**key, &**value)).collect();
    all.extend(own);
    let lines: Vec<String> = all.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let is_plain = |line: &String| line.trim() == line && !line.contains(char::is_control);
    lines.iter().all(is_plain).then(|| format!("[rehearsal]\n{}", lines.join("\n")))
}

/// Connects from the host of `client`, a superuser's connection, to the server of `source_client`.
///
/// # Errors
/// One of these two connections fails, so the result is unknown.
pub fn test_link(
    client: &mut Client,
    source_client: &mut Client,
    options: &Options,
) -> Result<Link, ClientError> {
    let mut nonce = [0; 8];
    random::fill(&mut nonce);
    let name = format!("pgbalancer_rehearsal_{:x}", u64::from_le_bytes(nonce));
    let Some(service) = service_file(options, &name) else {
        return Ok(Link::Unknown("primary_conninfo has a value with white space at its end".to_owned()));
    };

    let has_secret = options.keys().any(|key| key.contains("password") || key.contains("secret"));
    // An audit log must stay complete.
    if has_secret && !matches!(&*value(client, "SELECT current_setting('pgaudit.log', true)")?, "" | "none") {
        return Ok(Link::Unknown(
            "pgaudit could log the password in primary_conninfo; use a password file".to_owned(),
        ));
    }
    // The settings below last for the session, and one of them may have a password.
    match client.take_session(RUN_LIMIT) {
        Err(error @ ClientError::Pooled) => return Ok(Link::Unknown(error.to_string())),
        result => result?,
    }
    let hidden: &[(&str, &str)] = if has_secret { &UNLOGGED } else { &[] };
    value(
        client,
        &hidden.iter().flat_map(|(name, value)| ["SET ", name, " = '", value, "';"]).collect::<String>(),
    )?;
    value(client, &format!("SET pgbalancer.service_file = {}", constant(&service)))?;
    value(client, &hidden.iter().flat_map(|(name, _)| ["RESET ", name, ";"]).collect::<String>())?;
    let is_listed = format!("SELECT 1 FROM pg_stat_activity WHERE application_name = '{name}'");
    for hold in HOLD_SECONDS {
        let mut is_seen = false;
        let output = thread::scope(|scope| {
            let running = thread::Builder::new().spawn_scoped(scope, || run_psql(client, &name, hold))?;
            while !is_seen && !running.is_finished() {
                thread::sleep(POLL_INTERVAL);
                is_seen = !value(source_client, &is_listed)?.is_empty();
            }
            running.join().unwrap_or(Err(ClientError::Closed))
        })?;
        match interpret(&output) {
            Link::Works if !is_seen => {}
            link => return Ok(link),
        }
    }
    Ok(Link::Fails("that address leads to another server".to_owned()))
}

/// Returns the messages of `psql`, followed by its exit code.
fn run_psql(client: &mut Client, name: &str, hold: &str) -> Result<String, ClientError> {
    let bin = value(client, BINDIR)?;
    // Backups and pg_rewind skip files with this prefix.
    let file = format!("pgsql_tmp_{name}");
    let line = format!(
        "PATH={}:$PATH LC_ALL=C PGSERVICEFILE=/dev/stdin psql -Xw -c '\\! sleep {hold}' service=rehearsal >{file} 2>&1; \
         echo $? >>{file}; cat >/dev/null",
        quote_word(&bin)
    );
    // With these control characters, COPY changes no value.
    let copy = format!(
        "COPY (SELECT unnest(string_to_array(current_setting('pgbalancer.service_file'), E'\\n'))) TO PROGRAM {} \
         (FORMAT csv, DELIMITER E'\\x01', QUOTE E'\\x02')",
        constant(&line)
    );
    let output = client
        .rows(&copy, RUN_LIMIT)
        .and_then(|_| value(client, &format!("SELECT pg_read_file('{file}', 0, 4096)")));
    run_on_server(client, &format!("rm -f {file}"))?;
    output
}

fn interpret(output: &str) -> Link {
    let mut words: Vec<&str> = output.split_whitespace().collect();
    let code = words.pop();
    let message = words.join(" ").trim_start_matches("psql: error: ").to_owned();
    // The test needs a WAL sender in addition to those of the standbys.
    let is_own_fault = ["max_wal_senders", "service file"].iter().any(|part| message.contains(part));
    match code {
        Some("0") => Link::Works,
        Some("2") if !is_own_fault && output.contains("psql: error: ") => Link::Fails(message),
        _ => Link::Unknown(format!("could not test it with psql: {message}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failed_connection_is_a_failure() {
        assert_eq!(interpret("0\n"), Link::Works);
        assert_eq!(interpret("psql: error: no\n\troute\n2\n"), Link::Fails("no route".to_owned()));
        for output in ["", "2\n", "sh: psql: not found\n127\n", "psql: error: exceeds max_wal_senders\n2\n"] {
            assert!(matches!(interpret(output), Link::Unknown(_)), "{output}");
        }
    }

    #[test]
    fn service_file_has_the_exact_values_or_is_refused() {
        let file = |text| service_file(&conninfo::options(text).unwrap(), "test");
        let text = file("postgresql://ann:a%20b@db1/shop?sslmode=require").unwrap();
        for line in ["user=ann", "password=a b", "host=db1", "sslmode=require", "dbname=replication"] {
            assert!(text.lines().any(|it| it == line), "{text}");
        }
        assert_eq!(["password='a '", "password='a\nhost=b'"].map(file), [None, None]);
    }
}
