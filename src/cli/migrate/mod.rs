//! `pgbalancer --migrate`: converts the configuration of pgpool-II or pgbouncer.
//!
//! The file of pgpool-II is printed with current names. That of pgbouncer also has users and passwords: with
//! `-f` all files are written, otherwise only pgbalancer.conf is printed. The result never admits more clients than the source.
//! `--profile` switches a file of pgpool-II to the recommended profile (`profile.rs`).

mod access;
mod databases;
mod edited_files;
mod ini;
mod keepalive;
mod output;
pub(super) mod pgbouncer;
mod profile;
mod profile_effects;
mod reset;
mod skipped_rules;
mod tls;
mod userlist;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;

use super::control;
use super::init::write_files;
use auth::hba::{self, IDENT_FILE};
use base::escape::escape_control;
use base::sys::user_file;
use base::types::exit;
use daemon::supervisor::Launch;
use output::{Converted, Part};
pub(super) use profile::Mode;
use state::config;

/// Program that the file is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    PgPool,
    Pgbouncer,
    /// A pooler without a conversion.
    Other(&'static str),
}

impl Source {
    fn of(text: &str) -> Source {
        let has_section = |name: &str| text.lines().any(|line| line.trim().starts_with(name));
        let is_block = |line: &str| {
            matches!(line.split_whitespace().next(), Some("listen" | "storage" | "database"))
                && line.contains('{')
        };
        if has_section("[pgbouncer]") || has_section("[databases]") {
            Source::Pgbouncer
        } else if has_section("[[databases]]") || has_section("[[users]]") {
            Source::Other("PgDog")
        } else if has_section("[general]") || has_section("[pools.") {
            Source::Other("PgCat")
        } else if text.lines().any(is_block) {
            Source::Other("Odyssey")
        } else {
            Source::PgPool
        }
    }
}

/// Converts the file at `path`. `target`: where to write the new files, if `-f` was given.
pub(super) fn run(path: &Path, target: Option<&Launch>) -> u8 {
    let text = user_file::read_text(path).unwrap_or_default();
    let converted = match Source::of(&text) {
        Source::PgPool => return control::migrate(path),
        Source::Pgbouncer => pgbouncer::convert(&text, path, &user_file::read_text),
        Source::Other(program) => {
            eprintln!(
                "{} is a file of {program}, but --migrate converts only those of pgpool-II and pgbouncer\n\
                 Begin with: pgbalancer init 'postgres://USER@PRIMARY/postgres'\n\
                 Then add aliases and further clusters to the table of databases (database_name0, database_cluster0).",
                path.display()
            );
            return exit::FATAL;
        }
    };
    let parts = match converted.and_then(|parts| check(parts, path)) {
        Ok(parts) => parts,
        Err(text) => {
            eprintln!("{text}\nnothing was written: change or remove these settings in a copy of the file");
            return exit::FATAL;
        }
    };
    let notes: BTreeSet<_> = parts.iter().flat_map(|converted| &converted.notes).collect();
    for note in &notes {
        eprintln!("{note}");
    }
    match (parts.as_slice(), target) {
        (_, Some(launch)) => write(&parts, launch),
        ([converted], None) => print(converted),
        (_, None) => {
            eprintln!("the file has several clusters: use -f NEW_FILE to write their files");
            exit::USAGE
        }
    }
}

/// Switches the file of `launch` to the recommended profile.
pub(super) fn switch_profile(launch: &Launch, mode: Mode) -> u8 {
    let path = &launch.config_path;
    if Source::of(&user_file::read_text(path).unwrap_or_default()) != Source::PgPool {
        eprintln!("{} is no file of pgpool-II: use --migrate without --profile", path.display());
        return exit::USAGE;
    }
    profile::run(launch, mode)
}

fn write(parts: &[Converted], launch: &Launch) -> u8 {
    let mut files = Vec::new();
    for converted in parts {
        let (directory, config) = match &converted.part {
            Part::Cluster(name) => (format!("clusters/{name}/"), "pgbalancer.conf"),
            Part::Whole | Part::Main => (String::new(), ""),
        };
        let mut add = |name: &str, text| files.push((format!("{directory}{name}"), text));
        add("pool_passwd", converted.passwords.as_str());
        add("pool_hba.conf", converted.hba.as_str());
        add(config, converted.config.as_str());
        if !converted.ident.is_empty() {
            add(IDENT_FILE, converted.ident.as_str());
        }
    }
    let files: Vec<_> = files.iter().map(|(name, text)| (name.as_str(), *text)).collect();
    match write_files(&launch.config_path, &files) {
        Ok(()) => control::test(launch),
        Err(text) => {
            eprintln!("{text}");
            exit::FATAL
        }
    }
}

/// Completes the configurations, or returns all their errors.
fn check(mut parts: Vec<Converted>, path: &Path) -> Result<Vec<Converted>, String> {
    for converted in &mut parts {
        complete(converted, path);
    }
    let errors: BTreeSet<_> =
        parts.iter().flat_map(|it| &it.errors).map(|text| format!("error: {text}")).collect();
    if errors.is_empty() { Ok(parts) } else { Err(Vec::from_iter(errors).join("\n")) }
}

/// Adds a head line and the profile, and reports the values that pgbalancer does not accept.
fn complete(converted: &mut Converted, path: &Path) {
    let source = escape_control(&path.to_string_lossy());
    converted.config.insert_str(
        0,
        &format!("# Converted from {source} by pgbalancer --migrate\nprofile = recommended\n"),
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
        }
        Err(rejected) => converted.errors.extend(rejected.lines()),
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
                Ok("local all /^a md5\nlocal all ann,replication md5".to_owned())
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
            "drop_empty_temp_tables = on",
        ];
        assert_lines(&converted.config, &expected);
        assert!(converted.notes.iter().any(|note| note.contains("while it has an advisory lock")));
        assert_eq!(converted.hba, "local all all scram-sha-256\nhostssl all all all scram-sha-256\n");
        assert_eq!(*converted.passwords, "app:TEXTsecret\npgbouncer:TEXTlookup\n");
    }

    #[test]
    fn pgbouncer_servers_become_clusters_of_one_service() {
        let parts = bouncer(
            "[databases]\nmain = host=a\n../B = host=b user=ann password=AES\n___b = host=c\n* = host=a
            [pgbouncer]\nauth_file = userlist.txt\nadmin_users = app\nmax_user_connections = 5",
        )
        .unwrap();
        let expected = [
            "port = 6432",
            "database_name1 = '*'",
            "database_cluster1 = 'main-1'",
            "database_cluster2 = '___b'",
            "database_password2 = 'TEXTAES'",
            "database_cluster3 = '___b-3'",
        ];
        assert_lines(&parts[0].config, &expected);
        assert!(!parts[0].config.contains("drop_empty_temp_tables"), "the default is session mode");
        assert_eq!(*parts[0].passwords, "app:TEXTsecret\n");
        assert!(parts[0].notes.iter().any(|note| note.starts_with("max_user_connections = 5")));
        assert_lines(&parts[3].config, &["backend_hostname0 = 'c'", "max_user_connections = 5"]);
    }

    #[test]
    fn files_of_other_poolers_are_recognised() {
        assert_eq!(Source::of("[general]\n[[databases]]"), Source::Other("PgDog"));
        assert_eq!(Source::of("[general]\n[pools.shop]"), Source::Other("PgCat"));
        assert_eq!(Source::of("storage \"a\" {\n}"), Source::Other("Odyssey"));
        assert_eq!(Source::of("listen_addresses = '{'"), Source::PgPool);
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
    fn defaults_and_limits_of_databases_are_converted() {
        let text = "[databases]\na = timezone=Asia/Tokyo datestyle='ISO, DMY'\n* = max_db_connections=3\n[pgbouncer]\nauth_type = trust";
        let converted = bouncer(text).unwrap();
        for expected in [
            "E'SET datestyle = ''ISO, DMY''; SET timezone = ''Asia/Tokyo'''",
            "max_db_connections = 3",
            "max_db_connections_list = 'a:0'",
        ] {
            assert!(converted[0].config.contains(expected), "{}", converted[0].config);
        }
    }

    #[test]
    fn special_values_keep_their_effect() {
        // The options of a database, further settings, a text of the file or the notes, and a text that they must not have.
        for (options, settings, present, absent) in [
            ("", "server_lifetime = 0", "connection_cache = off", "lifetime = 3600"),
            ("", "server_reset_query_always = 1", "pool_mode = session", "always"),
            (
                "pool_mode=transaction",
                "server_reset_query_always = 1\nserver_reset_query =",
                "",
                "reset_query",
            ),
            ("pool_mode=transaction", "server_reset_query = DEALLOCATE ALL", "", "DEALLOCATE"),
            ("", "server_reset_query = DEALLOCATE ALL;", "'ABORT;DEALLOCATE ALL'", ";'"),
            (
                "pool_mode=transaction",
                "server_check_delay = 0",
                "server_check_delay = 0: ",
                "connection_cache",
            ),
            (
                "",
                "ignore_startup_parameters = a, options\ntrack_extra_parameters = b\nmax_packet_size = 2147483647",
                "ignore_startup_parameters = 'a,options,!b'",
                "max_packet_size",
            ),
            ("reserve_pool=2", "reserve_pool_size = 5\nreserve_pool_timeout = 0", "", "reserve_pool"),
            ("max_db_connections=0", "max_db_connections = 7", "max_db_connections = 7", "_list"),
            ("", "query_timeout = 9\n[users]\nb = query_timeout=0 max_user_connections=0", "'9'", "_list"),
            ("", "[users]\nb = query_wait_timeout=0 pool_size=0", "'user:b:0'", "b:-1"),
            ("", "client_idle_timeout = 60", "client_idle_timeout = 60: omitted", "client_idle_limit"),
            ("", "dns_max_ttl = 15.0\nso_reuseport = 1", "so_reuseport = 1: ", "dns_max_ttl"),
        ] {
            let text = format!("[databases]\na = {options}\n[pgbouncer]\n{settings}");
            let converted = &bouncer(&text).unwrap()[0];
            let result = format!("{}{}", converted.config, converted.notes.join("\n"));
            assert!(result.contains(present) && !result.contains(absent), "{text}:\n{result}");
        }
    }

    #[test]
    fn pgbouncer_settings_without_counterpart_are_errors() {
        for (databases, settings, expected) in [
            ("", "", "no database"),
            ("a = sslmode=require", "", "database a, sslmode"),
            ("a = pool_size=many", "", "database_pool_size0"),
            ("a =", "unheard_of = 1", "unknown setting"),
            ("a =", "disable_pqexec = 1", "disable_pqexec"),
            (
                "a =",
                "pool_mode = Transaction\nserver_reset_query_always = 1",
                "server_reset_query_always = 1",
            ),
            ("a =", "server_reset_query_always = 1\n[users]\nb = pool_mode=statement", "query_always = 1"),
            ("a = pool_mode=transaction", "server_lifetime = 0.0", "server_lifetime = 0.0"),
            (
                "a = pool_mode=transaction",
                "server_check_delay = 0\nserver_check_query = RESET ALL",
                "delay = 0",
            ),
            ("\"a:1,b\" = max_db_connections=2", "", "must not contain a comma"),
            ("a =", "resolv_conf = /etc/consul.conf", "resolv_conf"),
            ("a =", "max_packet_size = 1000000", "max_packet_size"),
            ("a =", "max_client_conn = 0", "max_client_conn"),
            ("a = host=@pg", "", "abstract"),
            ("a =", "server_tls_protocols = tlsv1.1,tlsv1.3", "server_tls_protocols"),
            ("a =", "auth_file = none", "auth_file = none"),
            ("a =", "client_tls_sslmode = verify-ca", "requires a certificate"),
            ("a =", "auth_type = hba\nauth_hba_file = odd.conf", "odd.conf:1"),
            ("a =", "auth_type = hba\nauth_hba_file = odd.conf", "odd.conf:2"),
            ("a = auth_query=x\nb =", "auth_user = y", "the same query"),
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
}
