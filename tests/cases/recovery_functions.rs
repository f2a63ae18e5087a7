//! compat/sql: the functions of the extension pgpool_recovery without C code.

use std::path::Path;

use crate::harness::cluster::other_versions;
use crate::harness::recovery::{install_functions, source};
use crate::harness::{Client, Cluster, process, shared, tools, wait};

/// Script that writes its arguments to a file, each followed by a line with `=`.
fn recording_script(file: &Path) -> String {
    format!("#!/bin/bash\nprintf '%s\\n=\\n' \"$@\" >'{}'\n", file.display())
}

fn recorded_arguments(file: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(file).unwrap();
    std::fs::remove_file(file).unwrap();
    text.split_terminator("\n=\n").map(str::to_owned).collect()
}

/// Arguments with characters that a shell interprets.
const HOSTILE: [&str; 6] = [
    "a b; touch /tmp/injected; $(touch /tmp/injected) `touch /tmp/injected`",
    "'; touch /tmp/injected; '",
    "\"; touch /tmp/injected; \" \\",
    "*\n? ~ $HOME && || | & < > # ! %s %L {a,b}",
    "",
    "-rf \\' \u{e9}\t$$",
];

/// Calls every form of the functions with such arguments and checks what the script receives.
fn arguments_arrive(cluster: &Cluster, client: &mut Client, dir: &Path) {
    let data = cluster.primary().data().to_str().unwrap().to_owned();
    let file = dir.join("arguments");
    cluster.primary().script("note it's", &recording_script(&file));
    cluster.primary().script("pgpool_remote_start", &recording_script(&file));
    for shift in 0..HOSTILE.len() {
        let text = |at: usize| HOSTILE[(shift + at) % HOSTILE.len()];
        let all = ["note it's", text(0), text(1), text(2), "7", text(3), text(4)];
        let types = ["text", "text", "text", "text", "integer", "text", "text"];
        for count in 3..=7 {
            let places: Vec<String> = (0..count).map(|at| format!("${}::{}", at + 1, types[at])).collect();
            let sql = format!("SELECT pgpool_recovery({})", places.join(", "));
            assert_eq!(client.extended(&sql, &all[..count]).succeeded().value().as_deref(), Some("t"));
            let expected: Vec<&str> =
                std::iter::once(data.as_str()).chain(all[1..count].iter().copied()).collect();
            assert_eq!(recorded_arguments(&file), expected, "{count}");
        }
        let sql = "SELECT pgpool_remote_start($1::text, $2::text)";
        assert_eq!(client.extended(sql, &[text(0), text(1)]).succeeded().value().as_deref(), Some("t"));
        assert_eq!(recorded_arguments(&file), [text(0), text(1)]);
    }
    assert!(!Path::new("/tmp/injected").exists());
}

#[test]
fn every_form_passes_arguments_to_the_script_unchanged() {
    let cluster = shared();
    let database = cluster.database("recovery");
    install_functions(&cluster.target(0, &database));
    let dir = process::server_dir("arguments");
    for conforming in ["on", "off"] {
        let mut client = Client::connect(&cluster.target(0, &database));
        client.query(&format!("SET standard_conforming_strings = {conforming}")).succeeded();
        arguments_arrive(cluster, &mut client, dir.path());
    }
}

#[test]
fn failed_script_is_an_error_with_the_reason() {
    let cluster = shared();
    let database = cluster.database("recovery");
    install_functions(&cluster.target(0, &database));
    let data = cluster.primary().data().to_str().unwrap().to_owned();
    cluster.primary().script("fails", "#!/bin/sh\nexit 3\n");
    process::write(&cluster.primary().data().join("no_program"), "");
    let mut client = Client::connect(&cluster.target(0, &database));
    for (script, reason) in [
        ("fails", "child process exited with exit code 3"),
        ("no_program", "command not executable"),
        ("missing", "command not found"),
    ] {
        let error = client.query(&format!("SELECT pgpool_recovery('{script}', 'a', 'b')")).error().unwrap();
        assert_eq!(error.message, format!("pgpool_recovery failed: {data}/{script}: {reason}"));
    }
    // Like the C functions: a NULL argument runs nothing.
    assert_eq!(client.query("SELECT pgpool_recovery('fails', NULL, 'b')").succeeded().value(), None);
    let error = client.query("SELECT pgpool_switch_xlog('/no/such/place')").error().unwrap();
    assert_eq!(error.code, "58P01");
    let error = client.query("SELECT pgpool_switch_xlog('/tmp')").error().unwrap();
    assert!(error.message.contains("archive_mode is off"), "{}", error.message);
}

#[test]
fn ordinary_users_may_not_call_the_functions() {
    let cluster = shared();
    let database = cluster.database("recovery");
    install_functions(&cluster.target(0, &database));
    let mut client = Client::connect(&cluster.target(0, &database).with_user("alice"));
    for call in [
        "pgpool_recovery('s', 'h', 'd')",
        "pgpool_recovery('s', 'h', 'd', 'p')",
        "pgpool_recovery('s', 'h', 'd', 'p', 1)",
        "pgpool_recovery('s', 'h', 'd', 'p', 1, 'r')",
        "pgpool_recovery('s', 'h', 'd', 'p', 1, 'r', 'm')",
        "pgpool_remote_start('h', 'd')",
        "pgpool_pgctl('reload', '')",
        "pgpool_switch_xlog('/tmp')",
    ] {
        assert_eq!(client.query(&format!("SELECT {call}")).error_code(), "42501", "{call}");
    }
}

/// compat/sql/install copies the files for `CREATE EXTENSION`.
#[test]
fn install_script_copies_the_extension() {
    let dir = process::server_dir("extension");
    let install = || tools::run(std::process::Command::new(source("compat/sql/install")).arg(dir.path()));
    install().succeeded();
    // A second run succeeds as well; files of another package are kept.
    install().succeeded();
    let control = dir.path().join("pgpool_recovery.control");
    assert!(dir.path().join("pgpool_recovery--1.4.sql").exists());
    process::write(&control, "default_version = '9'");
    assert!(!install().ok);
    assert_eq!(std::fs::read_to_string(&control).unwrap(), "default_version = '9'");
}

mod interop {
    use super::*;

    /// Compares names, parameters and results with those of Debian's package.
    #[test]
    fn signatures_equal_those_of_the_c_functions() {
        let cluster = shared();
        let (ours, theirs) = (cluster.database("recovery"), cluster.database("recovery"));
        crate::harness::tier::require_interop();
        install_functions(&cluster.target(0, &ours));
        cluster.on_primary(&theirs, "CREATE EXTENSION pgpool_recovery");
        let signatures = |database: &str| {
            let sql = "SELECT string_agg(format('%s %s(%s) %s %s %s', pg_get_function_result(oid), proname, \
            pg_get_function_identity_arguments(oid), proisstrict, provolatile, pronamespace::regnamespace), '; ' \
            ORDER BY proname, pronargs) FROM pg_proc WHERE proname LIKE 'pgpool%'";
            cluster.on_primary(database, sql)
        };
        assert_eq!(signatures(&ours), signatures(&theirs));

        // The C functions let the shell expand arguments; the SQL functions quote them.
        let dir = process::server_dir("arguments");
        let file = dir.path().join("arguments");
        cluster.primary().script("both", &recording_script(&file));
        for (database, arrives) in [(&ours, "$(printf injected)"), (&theirs, "injected")] {
            cluster.on_primary(database, "SELECT pgpool_recovery('both', '$(printf injected)', 'd')");
            assert_eq!(recorded_arguments(&file)[1], arrives);
        }
    }

    #[test]
    fn the_functions_work_with_the_oldest_and_the_newest_server() {
        for version in other_versions() {
            let cluster = Cluster::private_with_version(Some(version));
            let target = cluster.target(0, "postgres");
            install_functions(&target);
            let dir = process::server_dir("archive");
            let mut client = Client::connect(&target);
            arguments_arrive(&cluster, &mut client, dir.path());

            let slow_copy = format!("(head -c 1M; sleep 0.5; cat) <%p >{}/%f", dir.path().display());
            let archive = format!("ALTER SYSTEM SET archive_command = '{slow_copy}'");
            client.query("ALTER SYSTEM SET archive_mode = on").succeeded();
            client.query(&archive).succeeded();
            drop(client);
            cluster.primary().stop();
            cluster.primary().start();
            let mut client = Client::connect(&target);
            let switch = format!("SELECT pgpool_switch_xlog('{}')", dir.path().display());
            let place = client.query_value(&switch);
            let file = client.query_value(&format!("SELECT pg_walfile_name('{place}')"));
            let size = std::fs::metadata(dir.path().join(&file)).unwrap().len();
            assert_eq!(size, 16 << 20, "{file}");

            let before = client.query_value("SELECT pg_conf_load_time()");
            assert_eq!(client.query_value("SELECT pgpool_pgctl('reload', '')"), "t");
            wait::until_true("the server to reload", || {
                client.query_value("SELECT pg_conf_load_time()") != before
            });
            // The calling session ends with the server, but pg_ctl must go on.
            let postmaster = cluster.primary().postmaster_pid();
            // The response may or may not arrive before that.
            client.simple("SELECT pgpool_pgctl('restart', 'fast')").send();
            wait::until_true("the server to be another one", || {
                let now = cluster.primary().postmaster_pid();
                now.is_some() && now != postmaster
            });
            wait::until_true("it to take clients", || {
                let listens = std::net::TcpStream::connect((target.host.as_str(), target.port)).is_ok();
                listens && Client::try_connect(&target, &[]).is_ok()
            });
        }
    }
}
