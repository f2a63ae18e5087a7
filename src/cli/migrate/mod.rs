//! `pgbalancer --migrate`: converts the configuration of pgpool-II, pgbouncer or PgCat.
//!
//! The file of pgpool-II is printed with current names. The others also have users and passwords: with `-f` all
//! files are written, otherwise only pgbalancer.conf is printed.

mod ini;
mod output;
mod pgbouncer;
mod pgcat;

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use super::control;
use super::init::write_files;
use crate::config;
use crate::supervisor::Launch;
use crate::types::exit;
use output::Converted;

/// Program that the file is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    PgPool,
    Pgbouncer,
    PgCat,
}

impl Source {
    fn of(text: &str) -> Source {
        let has_section = |name: &str| text.lines().any(|line| line.trim().starts_with(name));
        match () {
            () if has_section("[pgbouncer]") => Source::Pgbouncer,
            () if has_section("[general]") || has_section("[pools.") => Source::PgCat,
            () => Source::PgPool,
        }
    }
}

/// Converts the file at `path`. `target`: where to write the new files, if `-f` was given.
pub(super) fn run(path: &Path, target: Option<&Launch>) -> u8 {
    let text = fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
    let converted = match Source::of(&text) {
        Source::PgPool => return control::migrate(path),
        Source::Pgbouncer => pgbouncer::convert(&text, path, &|path| fs::read_to_string(path)),
        Source::PgCat => pgcat::convert(&text),
    };
    let converted = match converted.and_then(|converted| check(converted, path)) {
        Ok(converted) => converted,
        Err(text) => {
            eprintln!("{text}\nnothing was written");
            return exit::FATAL;
        }
    };
    converted.notes.iter().for_each(|note| eprintln!("{note}"));
    let Some(launch) = target else { return print(&converted) };
    let files = [
        ("pool_passwd", converted.passwords.as_str()),
        ("pool_hba.conf", converted.hba.as_str()),
        ("", converted.config.as_str()),
    ];
    match write_files(&launch.config_path, &files) {
        Ok(()) => control::test(launch),
        Err(text) => {
            eprintln!("{text}");
            exit::FATAL
        }
    }
}

/// Adds a head line and the profile, and notes the values that pgbalancer does not accept.
fn check(mut converted: Converted, path: &Path) -> Result<Converted, String> {
    converted.config.insert_str(
        0,
        &format!("# Converted from {} by pgbalancer --migrate\nprofile = recommended\n", path.display()),
    );
    let read = |_: &Path| Err(io::ErrorKind::NotFound.into());
    match config::parse_text(&converted.config, Path::new("pgbalancer.conf"), &read) {
        Ok(loaded) => {
            let notes = loaded.notes.iter().filter(|note| note.place.is_some());
            converted.notes.extend(notes.map(ToString::to_string));
            Ok(converted)
        }
        Err(rejected) => Err(rejected.lines().collect::<Vec<_>>().join("\n")),
    }
}

fn print(converted: &Converted) -> u8 {
    eprintln!("use -f NEW_FILE to write pool_hba.conf and pool_passwd as well");
    let mut out = io::stdout();
    match out.write_all(converted.config.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => exit::OK,
        Err(error) => {
            eprintln!("could not write the new configuration: {error}");
            exit::USAGE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(path: &Path) -> io::Result<String> {
        match path.to_str() {
            Some("/etc/pgbouncer/userlist.txt") => {
                Ok("\"pgbouncer\" \"lookup\"\n\"app\" \"secret\"\n".to_owned())
            }
            Some("/etc/pgbouncer/hba.conf") => {
                Ok("local all all peer\nhost all all 10.0.0.0/8 scram-sha-256\n".to_owned())
            }
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn bouncer(text: &str) -> Converted {
        let path = Path::new("/etc/pgbouncer/pgbouncer.ini");
        pgbouncer::convert(text, path, &read).and_then(|converted| check(converted, path)).unwrap()
    }

    fn assert_lines(text: &str, lines: &[&str]) {
        for line in lines {
            assert!(text.lines().any(|found| found == *line), "{line} is missing in\n{text}");
        }
    }

    #[test]
    fn pgbouncer_settings_are_converted() {
        let converted = bouncer(
            "[databases]
            shop = host=db1 port=5433
            stock = host=db1 port=5433 dbname=stock pool_size=7
            old = host=db9 dbname=archive max_db_client_connections=3
            [users]
            app = max_user_client_connections=9 query_timeout=5.5
            [pgbouncer]
            listen_addr = *
            auth_type = scram-sha-256
            auth_file = userlist.txt
            auth_user = pgbouncer
            admin_users = admin, ann
            pool_mode = transaction
            max_client_conn = 1000
            query_wait_timeout = 30
            idle_transaction_timeout = 60
            server_connect_timeout = 2.5
            default_pool_size = 20
            client_tls_sslmode = require
            client_tls_cert_file = /etc/tls/cert.pem
            client_tls_key_file = /etc/tls/key.pem
            unheard_of = 1",
        );
        let expected = [
            "backend_hostname0 = 'db1'",
            "backend_port0 = 5433",
            "backend_sslmode0 = prefer",
            "max_db_client_connections_list = 'old:3'",
            "max_user_client_connections_list = 'app:9'",
            "listen_addresses = '*'",
            "port = 6432",
            "num_init_children = 2",
            "sessions_per_child = 501",
            "auth_user = 'pgbouncer'",
            "pgbouncer_admin_users = 'admin, ann'",
            "pool_mode = transaction",
            "failover_wait_timeout = 30s",
            "query_wait_timeout = '30'",
            "idle_transaction_timeout = '60'",
            "query_timeout_list = 'user:app:5.5'",
            "connect_timeout = 3s",
            "connection_life_time = 600s",
            "default_pool_size = 20",
            "server_lifetime = 3600s",
        ];
        assert_lines(&converted.config, &expected);
        assert_eq!(converted.hba, "local all all scram-sha-256\nhostssl all all all scram-sha-256\n");
        assert_eq!(*converted.passwords, "pgbouncer:TEXTlookup\napp:TEXTsecret\n");
        let notes = converted.notes.join("\n");
        for part in [
            "database old: the server db9:5432",
            "database old, dbname: clients must use the name \"archive\"",
            "database stock, pool_size: add \"stock:7\" to max_db_connections_list",
            "unheard_of = 1: unknown setting",
            "auth_query: runs in the database postgres",
        ] {
            assert!(notes.contains(part), "{part} is missing in\n{notes}");
        }
        assert_eq!(converted.notes.len(), 5, "{notes}");
    }

    #[test]
    fn pgbouncer_rules_for_clients_are_copied() {
        let converted = bouncer("[databases]\n* =\n[pgbouncer]\nauth_type = hba\nauth_hba_file = hba.conf");
        assert_eq!(converted.hba, "# local all all peer\nhost all all 10.0.0.0/8 scram-sha-256\n");
        assert_lines(
            &converted.config,
            &["backend_hostname0 = '/var/run/postgresql'", "sessions_per_child = 101"],
        );
        assert!(converted.notes.iter().any(|note| note.contains("hba.conf:1: ")), "{:?}", converted.notes);
    }

    #[test]
    fn pgcat_settings_are_converted() {
        let text = "
            [general]
            host = '0.0.0.0'
            port = 6432
            admin_username = 'admin'
            enable_prometheus_exporter = true
            admin_password = 'top'
            connect_timeout = 1500
            idle_client_in_transaction_timeout = 5000
            [pools.shop]
            pool_mode = 'transaction'
            query_parser_enabled = true
            query_parser_read_write_splitting = true
            [pools.shop.users.0]
            username = 'app'
            password = 'secret'
            pool_size = 9
            [pools.shop.shards.0]
            servers = [['db1', 5432, 'primary'], ['db2', 5432, 'replica']]
            database = 'shop'
            [pools.far.shards.0]
            servers = [['db9', 5432, 'primary']]
            database = 'far'";
        assert_eq!(Source::of(text), Source::PgCat);
        let converted = check(pgcat::convert(text).unwrap(), Path::new("pgcat.toml")).unwrap();
        let expected = [
            "backend_hostname1 = 'db2'",
            "backend_weight0 = 0",
            "backend_weight1 = 1",
            "listen_addresses = '*'",
            "connect_timeout = 2s",
            "load_balance_mode = on",
            "profile = recommended",
            "pgbouncer_admin_users = 'admin'",
        ];
        assert_lines(&converted.config, &expected);
        assert_eq!(*converted.passwords, "admin:TEXTtop\napp:TEXTsecret\n");
        let notes = converted.notes.join("\n");
        for part in
            ["pool far: it has other servers", "CONNECTION LIMIT 9", "idle_in_transaction_session_timeout"]
        {
            assert!(notes.contains(part), "{part} is missing in\n{notes}");
        }
        assert!(pgcat::convert("[general").is_err());
    }
}
