//! Settings that well-known tools write (tests/data/pgbouncer) serve the same logins as through the newest pgbouncer.

use std::fs;
use std::path::Path;

use crate::harness::certs::Authority;
use crate::harness::pgbouncer::Pgbouncer;
use crate::harness::{Cluster, process, tools};
use crate::hosts::init::Running;

/// Starts a server with TLS. The lookup functions of its databases `a` and `b` find different users.
fn server(authority: &Authority) -> Cluster {
    let cluster = Cluster::without_standbys();
    let run = |sql: &str| cluster.on_primary("postgres", sql);
    run(
        "CREATE ROLE root LOGIN; CREATE ROLE certified LOGIN; CREATE ROLE lookup LOGIN PASSWORD 'lookup_secret'",
    );
    run("REVOKE CONNECT ON DATABASE postgres, template1 FROM PUBLIC");
    for (database, hidden) in [("a", "'root'"), ("b", "'md5_user', 'alice'")] {
        run(&format!("CREATE DATABASE {database}"));
        for schema in ["public", "private"] {
            let sql = format!(
                "CREATE SCHEMA IF NOT EXISTS {schema}; GRANT USAGE ON SCHEMA {schema} TO lookup;
                 CREATE FUNCTION {schema}.find_login(text) RETURNS TABLE (username name, password text) SECURITY DEFINER
                 LANGUAGE sql AS $$ SELECT usename, passwd FROM pg_shadow WHERE usename = $1 AND $1 NOT IN ({hidden}) $$"
            );
            cluster.on_primary(database, &sql);
        }
    }
    let hba = run("SHOW hba_file");
    let rules = "hostssl all certified all cert\nhost all lookup all scram-sha-256\n";
    process::write(Path::new(&hba), rules.to_owned() + &fs::read_to_string(&hba).unwrap());
    run(&format!("ALTER SYSTEM SET ssl_ca_file = {}", process::quoted(&authority.cert())));
    authority.secure(&cluster);
    // pgbouncer gets an address, since its resolver may need a name server.
    cluster.primary().stop();
    authority.sign("node", "127.0.0.1", "IP:127.0.0.1");
    cluster.primary().start();
    cluster
}

fn assert_same_logins(names: &[&str]) {
    let (servers, clients) = (Authority::new(), Authority::new());
    let cluster = server(&servers);
    servers.sign("certified", "certified", "DNS:certified");
    clients.sign("pooler", "localhost", "DNS:localhost");
    let alice = clients.sign("alice", "alice", "DNS:alice");
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/pgbouncer");
    let read = |name: &str| fs::read_to_string(data.join(name)).unwrap();
    let files = fs::read_dir(&data).unwrap().map(|it| it.unwrap().file_name().into_string().unwrap());
    let files: Vec<_> = files.map(|name| (read(&name), name)).collect();
    let files: Vec<_> = files.iter().map(|(text, name)| (name.as_str(), text.as_str())).collect();
    let address = |host: &str| format!("host={host} port={}", cluster.primary().port);
    for name in names {
        // A second server makes it a service with a gateway.
        let (file, more) = name
            .strip_suffix("+cluster")
            .map_or((*name, ""), |file| (file, "[databases]\nc = host=127.0.0.1 port=1024\n"));
        let text = (more.to_owned() + &read(&format!("{file}.ini")))
            .replace("ADDRESS", &address("127.0.0.1"))
            .replace("SOCKET", &address(&cluster.on_primary("postgres", "SHOW unix_socket_directories")))
            .replace("SERVERS/", servers.path("").to_str().unwrap())
            .replace("CLIENTS/", clients.path("").to_str().unwrap());
        let bouncer = Pgbouncer::start(&tools::installed("peers/bin/pgbouncer"), &text, &files);
        let migrated = Running::after_migration(&bouncer.ini);
        let accepted = |port: u16, sockets: &Path| {
            let mut command = tools::python(&migrated.target, "logins_by_transport.py");
            tools::run(command.arg(port.to_string()).args([sockets, &alice.cert, &alice.key])).succeeded().out
        };
        let before = accepted(bouncer.port, bouncer.ini.parent().unwrap());
        let after = accepted(migrated.target.port, migrated.socket_dir());
        assert!(after.contains(" a ") && after == before, "{name} before:\n{before}after:\n{after}");
    }
}

#[test]
fn lookups_authorities_and_peer_keep_their_logins() {
    assert_same_logins(&["cloudnativepg", "crunchy", "maps", "maps+cluster"]);
}

mod long {
    #[test]
    fn further_tools_keep_their_logins() {
        super::assert_same_logins(&["pigsty", "autobase", "supabase", "gitlab", "airflow", "heroku"]);
    }
}
