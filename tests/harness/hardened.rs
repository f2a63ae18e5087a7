//! Turns the servers of a `Site` into a cluster as a careful administrator builds it.
//!
//! * The hosts are `db0`, `db1` …, each with a certificate for that name only. All connections use `verify-full`.
//! * The standbys stream as `replicator`, with the names and slots `node1`, `node2` …, and `ANY 1` of all servers.
//!   Node 0 has never been a standby, so it has neither `primary_conninfo` nor a slot.
//! * WAL is archived, and only slots keep it on the servers.
//! * From version 17 on, the standbys synchronise failover slots, whose consumers wait for the standbys.
//! * Only the host of the test logs in without TLS and password.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use super::balancer::Conf;
use super::certs::Authority;
use super::network::{Site, TEST_ADDRESS};
use super::{Cluster, process, tools, wait};

/// Password of the user `postgres`.
pub(crate) const SUPERUSER_PASSWORD: &str = "postgres_secret";

/// Returns a file of the cluster: `ca.crt`, `pgpass`, `hosts`, `archive`, `db0.crt`, `db0.key` ….
pub(crate) fn file(cluster: &Cluster, name: &str) -> PathBuf {
    cluster.primary().dir.join(name)
}

/// Changes and restarts all servers. Returns the authority that has signed their certificates.
pub(crate) fn harden(site: &Site) -> Authority {
    let (cluster, authority) = (&site.cluster, Authority::new());
    let write = |name: &str, text: &[u8], mode| {
        process::write(&file(cluster, name), text);
        fs::set_permissions(file(cluster, name), PermissionsExt::from_mode(mode)).unwrap();
    };
    let hosts: String = cluster.nodes.iter().map(|node| format!("{} db{}\n", node.host, node.id)).collect();
    write("hosts", format!("127.0.0.1 localhost\n{hosts}").as_bytes(), 0o644);
    tools::run(Command::new("mount").arg("--bind").arg(file(cluster, "hosts")).arg("/etc/hosts")).succeeded();
    write("ca.crt", &fs::read(authority.cert()).unwrap(), 0o644);
    write("pgpass", b"*:*:*:replicator:replicator_secret\n", 0o600);
    fs::create_dir(file(cluster, "archive")).unwrap();
    process::give_to_server_user(&file(cluster, "archive"));
    let setup = format!(
        "SET password_encryption = 'scram-sha-256'; ALTER ROLE postgres PASSWORD '{SUPERUSER_PASSWORD}';
         CREATE ROLE replicator LOGIN REPLICATION PASSWORD 'replicator_secret';
         SELECT pg_create_physical_replication_slot('node' || n, true) FROM generate_series(1, {}) n",
        cluster.standbys().len()
    );
    cluster.prepare("postgres", &setup);
    let has_failover_slots = cluster.on_primary("postgres", "SHOW server_version_num").as_str() >= "17";
    for node in &cluster.nodes {
        let name = format!("db{}", node.id);
        let pair = authority.sign(&name, &name, &format!("DNS:{name}"));
        write(&format!("{name}.crt"), &fs::read(pair.cert).unwrap(), 0o644);
        write(&format!("{name}.key"), &fs::read(pair.key).unwrap(), 0o600);
        let rules = format!(
            "host all,replication all {TEST_ADDRESS}/32 trust\n\
             hostssl replication replicator all scram-sha-256\nhostssl all all all scram-sha-256\n"
        );
        process::write(&node.data().join("pg_hba.conf"), rules);
        node.restart_with(&settings(cluster, node.id, has_failover_slots));
    }
    cluster.wait_streaming(0, cluster.standbys().len());
    authority
}

fn settings(cluster: &Cluster, id: usize, has_failover_slots: bool) -> String {
    let dir = cluster.primary().dir.display();
    let names: Vec<String> = cluster.nodes.iter().map(|node| format!("node{}", node.id)).collect();
    let mut lines = format!(
        "ssl = on\nssl_cert_file = '{dir}/db{id}.crt'\nssl_key_file = '{dir}/db{id}.key'\n\
         wal_level = logical\nwal_log_hints = on\nwal_keep_size = 0\nmin_wal_size = 32MB\nmax_wal_size = 64MB\n\
         archive_mode = on\narchive_command = 'cp %p {dir}/archive/.{id} && mv {dir}/archive/.{id} {dir}/archive/%f'\n\
         restore_command = 'cp {dir}/archive/%f %p 2>/dev/null'\n\
         wal_receiver_status_interval = 10s\nsynchronous_standby_names = 'ANY 1 ({})'\n",
        names.join(", ")
    );
    if id > 0 {
        lines += &format!(
            "primary_slot_name = 'node{id}'\nprimary_conninfo = 'host=db0 user=replicator dbname=postgres \
             passfile={dir}/pgpass sslmode=verify-full sslrootcert={dir}/ca.crt application_name=node{id}'\n"
        );
    }
    if has_failover_slots {
        lines += &format!(
            "sync_replication_slots = on\nsynchronized_standby_slots = '{}'\n",
            names[1..].join(", ")
        );
    }
    lines
}

/// Restarts the servers of a plain cluster so that they can be rewound. Otherwise `doctor` reports them.
pub(crate) fn allow_rewind(cluster: &Cluster) {
    cluster.nodes.iter().for_each(|node| node.restart_with("wal_log_hints = on"));
    cluster.wait_streaming(0, cluster.standbys().len());
}

/// Adds the host names and TLS settings with which pgbalancer reaches the servers. It also needs the password.
pub(crate) fn configure(mut conf: Conf, cluster: &Cluster) -> Conf {
    for id in 0..cluster.nodes.len() {
        conf = conf
            .set(&format!("backend_hostname{id}"), &format!("'db{id}'"))
            .set(&format!("backend_sslmode{id}"), "'verify-full'");
    }
    conf.set("backend_sslrootcert", &process::quoted(&file(cluster, "ca.crt")))
}

/// Lets the primary begin three new WAL files, and these servers remove all files that no slot keeps.
pub(crate) fn recycle_wal(cluster: &Cluster, primary: usize, standbys: &[usize]) {
    for _ in 0..3 {
        cluster.on_node(
            primary,
            "postgres",
            "SELECT pg_logical_emit_message(false, '', ''), pg_switch_wal()",
        );
    }
    let is_archived = "SELECT count(*) = 0 FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
    wait::until_true("the archive", || cluster.on_node(primary, "postgres", is_archived) == "t");
    cluster.on_node(primary, "postgres", "CHECKPOINT");
    let written = cluster.on_node(primary, "postgres", "SELECT pg_current_wal_flush_lsn()");
    for standby in standbys {
        let has_all = format!("SELECT pg_last_wal_replay_lsn() >= '{written}'");
        wait::until_true("the replay", || cluster.on_node(*standby, "postgres", &has_all) == "t");
        cluster.on_node(*standby, "postgres", "CHECKPOINT");
    }
}
