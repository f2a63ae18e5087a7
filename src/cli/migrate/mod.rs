//! `pgbalancer --migrate`: converts the configuration of pgpool-II, pgbouncer or PgCat.
//!
//! The file of pgpool-II is printed with current names. The others also have users and passwords: with `-f` all
//! files are written, otherwise only pgbalancer.conf is printed. The result never admits more clients than the source.

mod access;
mod databases;
mod ini;
mod output;
mod pgbouncer;
mod pgcat;
mod tls;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::Path;

use super::control;
use super::init::write_files;
use crate::auth::hba::{self, IDENT_FILE};
use crate::base::types::exit;
use crate::daemon::supervisor::Launch;
use crate::state::config::{self, Config};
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
            () if has_section("[pgbouncer]") || has_section("[databases]") => Source::Pgbouncer,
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
    let clusters = match converted.and_then(|clusters| check(clusters, path)) {
        Ok(clusters) => clusters,
        Err(text) => {
            eprintln!("{text}\nnothing was written: change or remove these settings in a copy of the file");
            return exit::FATAL;
        }
    };
    let notes: BTreeSet<_> = clusters.iter().flat_map(|converted| &converted.notes).collect();
    notes.iter().for_each(|note| eprintln!("{note}"));
    match (clusters.as_slice(), target) {
        ([converted], None) => print(converted),
        ([converted], Some(launch)) => write(converted, launch),
        (_, Some(launch)) => {
            let codes =
                (1..).zip(&clusters).map(|(number, it)| write(it, &launch_of_cluster(launch, number)));
            codes.max().unwrap_or(exit::OK)
        }
        (_, None) => {
            eprintln!("the file has several clusters: use -f NEW_FILE to write a configuration for each");
            exit::USAGE
        }
    }
}

/// Returns the paths in the subdirectory for one of several clusters.
fn launch_of_cluster(launch: &Launch, number: usize) -> Launch {
    let directory = launch.config_path.with_file_name(format!("cluster{number}"));
    let [config_path, hba_path, pcp_path] = [&launch.config_path, &launch.hba_path, &launch.pcp_path]
        .map(|path| directory.join(path.file_name().unwrap_or_default()));
    Launch { config_path, hba_path, pcp_path, ..launch.clone() }
}

fn write(converted: &Converted, launch: &Launch) -> u8 {
    let mut files = vec![
        ("pool_passwd", converted.passwords.as_str()),
        ("pool_hba.conf", converted.hba.as_str()),
        ("", converted.config.as_str()),
    ];
    files.extend((!converted.ident.is_empty()).then_some((IDENT_FILE, converted.ident.as_str())));
    match write_files(&launch.config_path, &files) {
        Ok(()) => control::test(launch),
        Err(text) => {
            eprintln!("{text}");
            exit::FATAL
        }
    }
}

/// Completes the configurations, or returns all their errors.
fn check(mut clusters: Vec<Converted>, path: &Path) -> Result<Vec<Converted>, String> {
    let has_several = clusters.len() > 1;
    for (number, converted) in (1..).zip(&mut clusters) {
        let Some(config) = complete(converted, path).filter(|_| has_several) else { continue };
        converted.section("Each cluster has its own ports");
        converted.set_port("pcp_port", config.pcp_port);
        if !converted.config.contains("\nrest_api_port =") {
            converted.set_port("rest_api_port", config.rest_api_port);
        }
        let names: Vec<_> = config.database_name.own_values().map(|(_, name)| name.as_str()).collect();
        converted.note(
            format_args!("cluster{number}"),
            format_args!("port {} serves {}", config.port, names.join(", ")),
        );
    }
    let errors: BTreeSet<_> =
        clusters.iter().flat_map(|it| &it.errors).map(|text| format!("error: {text}")).collect();
    match () {
        () if clusters.is_empty() => Err("error: the file has no database".to_owned()),
        () if errors.is_empty() => Ok(clusters),
        () => Err(Vec::from_iter(errors).join("\n")),
    }
}

/// Adds a head line and the profile, and reports the values that pgbalancer does not accept.
fn complete(converted: &mut Converted, path: &Path) -> Option<Config> {
    converted.config.insert_str(
        0,
        &format!("# Converted from {} by pgbalancer --migrate\nprofile = recommended\n", path.display()),
    );
    let rules = hba::parse(&converted.hba, "pool_hba.conf", &mut |name| {
        (name == IDENT_FILE).then(|| converted.ident.clone()).ok_or(io::ErrorKind::NotFound.into())
    });
    converted.errors.extend(rules.err().iter().flatten().map(ToString::to_string));
    let read = |_: &Path| Err(io::ErrorKind::NotFound.into());
    match config::parse_text(&converted.config, Path::new("pgbalancer.conf"), &read) {
        Ok(loaded) => {
            let notes = loaded.notes.iter().filter(|note| note.place.is_some());
            converted.notes.extend(notes.map(ToString::to_string));
            Some(loaded.config)
        }
        Err(rejected) => {
            converted.errors.extend(rejected.lines());
            None
        }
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
                Ok("hostnossl all all all md5\nhost \"all\",b app,eve 10.0.0.0 255.0.0.0 trust".to_owned())
            }
            Some("/etc/pgbouncer/own.conf") => Ok("local pgbouncer pgbouncer peer".to_owned()),
            Some("/etc/pgbouncer/odd.conf") => {
                Ok("local all +staff md5\nhost all all samenet md5".to_owned())
            }
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn bouncer(text: &str) -> Result<Vec<Converted>, String> {
        let path = Path::new("/etc/pgbouncer/pgbouncer.ini");
        pgbouncer::convert(text, path, &read).and_then(|converted| check(converted, path))
    }

    fn assert_lines(text: &str, lines: &[&str]) {
        for line in lines {
            assert!(text.lines().any(|found| found == *line), "{line} is missing in\n{text}");
        }
    }

    #[test]
    fn pgbouncer_settings_are_converted() {
        let clusters = bouncer(
            "[databases]
            shop = host=db1 port=5433
            stock = host=db1 port=5433 dbname=stock pool_size=7 max_db_client_connections=3
            old = host=db9 dbname=archive user=ann password=AES
            [users]
            app = max_user_client_connections=9 query_timeout=5.5
            [pgbouncer]
            listen_addr = *
            auth_type = scram-sha-256
            auth_file = userlist.txt
            auth_user = pgbouncer
            admin_users = app, ann
            pool_mode = transaction
            max_client_conn = 1000
            query_wait_timeout = 30
            idle_transaction_timeout = 60
            server_connect_timeout = 2.5
            default_pool_size = 20
            client_tls_sslmode = require
            client_tls_cert_file = /etc/tls/cert.pem
            client_tls_key_file = /etc/tls/key.pem
            server_tls_cert_file = /etc/tls/own.pem
            disable_pqexec = 0",
        )
        .unwrap();
        let converted = &clusters[0];
        let expected = [
            "backend_hostname0 = 'db1'",
            "backend_port0 = 5433",
            "backend_sslmode0 = prefer",
            "backend_sslcert = '/etc/tls/own.pem'",
            "max_db_client_connections_list = 'stock:3'",
            "database_pool_size1 = '7'",
            "max_user_client_connections_list = 'app:9'",
            "listen_addresses = '*'",
            "port = 6432",
            "num_init_children = 2",
            "sessions_per_child = 501",
            "auth_user = 'pgbouncer'",
            "pgbouncer_admin_users = 'app'",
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
        assert_eq!(*converted.passwords, "app:TEXTsecret\npgbouncer:TEXTlookup\n");
        let expected =
            ["port = 6433", "pcp_port = 9899", "database_password0 = 'TEXTAES'", "auth_dbname = 'archive'"];
        assert_lines(&clusters[1].config, &expected);
        assert_lines(&clusters[1].notes.join("\n"), &["cluster2: port 6433 serves old"]);
    }

    #[test]
    fn pgbouncer_users_and_sides_keep_their_values() {
        let text = "[databases]\na =\n[users]\nann = pool_size=1\nann = pool_size=2 pool_mode=session
            bob = pool_size=-1 reserve_pool_size=3\n[pgbouncer]\nclient_tls_sslmode = Require
            client_tls_cert_file = c\nclient_tls_key_file = k\nclient_tls_ca_file = ca
            client_tls_protocols = tlsv1.3\nserver_tls_protocols = secure,!tlsv1.3\nserver_tls_ciphers = HIGH";
        let expected = [
            "user_pool_size_list = 'ann:2'",
            "user_pool_mode_list = 'ann:session'",
            "user_reserve_pool_size_list = 'bob:3'",
            "ssl_ca_cert = '/etc/pgbouncer/ca'",
            "ssl_min_protocol_version = 'TLSv1.3'",
            "backend_sslrootcert = 'none'",
            "backend_ssl_ciphers = 'HIGH'",
            "backend_ssl_min_protocol_version = 'TLSv1.2'",
            "backend_ssl_max_protocol_version = 'TLSv1.2'",
        ];
        assert_lines(&bouncer(text).unwrap()[0].config, &expected);
    }

    #[test]
    fn pgbouncer_itself_keeps_its_peer_login() {
        let text = "[databases]\n* =\n[pgbouncer]\nauth_type = hba\nauth_hba_file = own.conf\nadmin_users = pgbouncer";
        let converted = &bouncer(text).unwrap()[0];
        assert!(
            converted
                .hba
                .starts_with("local pgbouncer pgbouncer peer\nhost pgbouncer pgbouncer all reject\n")
        );
        assert_lines(&converted.config, &["pgbouncer_admin_users = 'pgbouncer'"]);
    }

    #[test]
    fn pgbouncer_rules_keep_their_conditions() {
        for (settings, expected) in [
            (
                "hba\nauth_hba_file = hba.conf\nclient_tls_sslmode = require",
                "hostssl 'all',b 'app' 10.0.0.0 255.0.0.0 trust\nhostssl 'all',b 'app','eve' 10.0.0.0 255.0.0.0 reject\n",
            ),
            ("cert", "hostssl all 'app','pgbouncer' all cert\nhostssl all all all reject\n"),
            ("pam", "local all all pam pamservice=pgbouncer\nhost all all all pam pamservice=pgbouncer\n"),
        ] {
            let text = format!(
                "[databases]\nb =\n[pgbouncer]\nauth_file = userlist.txt\nauth_type = {settings}
                client_tls_cert_file = c\nclient_tls_key_file = k"
            );
            assert_eq!(bouncer(&text).unwrap()[0].hba.replace('"', "'"), expected);
        }
    }

    #[test]
    fn pgbouncer_settings_without_counterpart_are_errors() {
        for (databases, settings, expected) in [
            ("", "", "no database"),
            ("a = timezone=UTC", "", "database a, timezone"),
            ("a = pool_size=many", "", "database_pool_size0"),
            ("* = max_db_connections=1", "", "move it"),
            ("a =", "unheard_of = 1", "unknown setting"),
            ("a =", "disable_pqexec = 1", "disable_pqexec"),
            ("a =", "server_tls_protocols = tlsv1.1,tlsv1.3", "server_tls_protocols"),
            ("a =", "auth_file = none", "auth_file = none"),
            ("a =", "client_tls_sslmode = verify-ca", "requires a certificate"),
            ("a =", "auth_type = hba\nauth_hba_file = odd.conf", "odd.conf:1"),
            ("a =", "auth_type = hba\nauth_hba_file = odd.conf", "odd.conf:2"),
            ("a = auth_user=x\nb =", "auth_type = hba\nauth_hba_file = hba.conf", "or for none"),
            ("a = auth_user=x\nb = auth_user=y", "", "the same values"),
            (
                "* =\nb = auth_dbname=c",
                "auth_user = y\nauth_query = SELECT * FROM s.f($1)",
                "set one auth_dbname",
            ),
            ("* =\nb = host=far", "auth_user = y\nauth_dbname = b", "the same server"),
            ("a =", "[users]\nann = pool_mode=never", "user_pool_mode_list"),
        ] {
            let text = format!("[databases]\n{databases}\n[pgbouncer]\n{settings}");
            let error = bouncer(&text).err().unwrap_or_default();
            assert!(error.contains(expected), "{text}: {error}");
        }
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
            [pools.view]
            users.0 = { username = 'ann', password = 'own', server_username = 'reader', statement_timeout = 50 }
            shards.0 = { servers = [['db2', 5432, 'replica']], database = 'shop' }
            [pools.west.shards.0]
            servers = [['db9', 5432, 'primary']]
            database = 'far'";
        assert_eq!(Source::of(text), Source::PgCat);
        let convert = |text: &str| check(pgcat::convert(text).unwrap(), Path::new("pgcat.toml"));
        let clusters = convert(text).unwrap();
        let converted = &clusters[0];
        let expected = [
            "backend_hostname1 = 'db2'",
            "backend_weight0 = 0",
            "backend_weight1 = 1",
            "listen_addresses = '*'",
            "connect_timeout = 2s",
            "load_balance_mode = on",
            "database_pool_size0 = '9'",
            "database_dbname1 = 'shop'",
            "database_user1 = 'reader'",
            "database_read_only1 = on",
            "profile = recommended",
            "pgbouncer_admin_users = 'admin'",
        ];
        assert_lines(&converted.config, &expected);
        assert_eq!(*converted.passwords, "admin:TEXTtop\napp:TEXTsecret\nann:TEXTown\n");
        let rules = converted.hba.replace('"', "");
        let rules: Vec<_> = rules.lines().filter_map(|line| line.strip_prefix("host ")).collect();
        assert_eq!(rules, ["pgbouncer admin all md5", "shop app all md5", "view ann all md5"]);
        assert_lines(&clusters[1].config, &["backend_hostname0 = 'db9'", "rest_api_port = 9931"]);
        for (more, expected) in [
            ("[plugins.table_access]", "[plugins]"),
            ("[pools.shop.shards.1]", "no sharding"),
            ("[pools.shop.users.1]\nusername = 'ann'\npassword = 'other'", "only one password"),
            ("[pools.shop.users.1]\nusername = 'eve'\nserver_username = 'x'", "server login"),
        ] {
            assert!(convert(&format!("{text}\n{more}")).err().unwrap().contains(expected), "{more}");
        }
        assert!(pgcat::convert("[general").is_err());
    }
}
