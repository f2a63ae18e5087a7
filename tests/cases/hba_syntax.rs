//! Regular expressions, groups and `peer` in pool_hba.conf. `interop/hba_files.rs` compares random files with PostgreSQL.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;

use super::role_locks::refusal;
use crate::harness::balancer::Conf;
use crate::harness::message::Body;
use crate::harness::{Balancer, ConnectTarget, shared, wait};

/// Logs in without a password, also on a Unix socket; returns all fields of the error.
pub(crate) fn login_error(target: &ConnectTarget, replication: &str) -> Option<String> {
    let texts = ["user", &target.user, "database", &target.database, "replication", replication, ""];
    let startup = texts.into_iter().fold(Body::default().int32(3 << 16), Body::text).0;
    match target.host.starts_with('/') {
        true => exchange(
            UnixStream::connect(format!("{}/.s.PGSQL.{}", target.host, target.port)).unwrap(),
            &startup,
        ),
        false => exchange(TcpStream::connect((&*target.host, target.port)).unwrap(), &startup),
    }
}

fn exchange(mut stream: impl Read + Write, startup: &[u8]) -> Option<String> {
    stream.write_all(&[&(startup.len() as u32 + 4).to_be_bytes(), startup].concat()).unwrap();
    loop {
        let mut header = [0; 5];
        stream.read_exact(&mut header).unwrap();
        let [kind, length @ ..] = header;
        let mut body = vec![0; u32::from_be_bytes(length) as usize - 4];
        stream.read_exact(&mut body).unwrap();
        if matches!(kind, b'E' | b'Z') {
            return (kind == b'E').then(|| String::from_utf8_lossy(&body).into_owned());
        }
    }
}

fn start(conf: Conf, rule: &str) -> Balancer {
    let rules = format!("{rule}\nlocal all all trust\nhost all all all trust\n");
    Balancer::start_with(conf.set("auth_failure_delay", "0"), &[("pool_hba.conf", &rules)])
}

#[test]
fn regular_expression_rejects_its_users() {
    let balancer = start(Conf::of(shared()), "host all /^ali all reject");
    let refusals = ["alice", "bob"].map(|user| refusal(&balancer.target("postgres").with_user(user)));
    assert_eq!(refusals, ["28000", ""]);
}

#[test]
fn group_rule_follows_grants_and_is_never_skipped() {
    let role = format!("hba_member_{}", std::process::id());
    shared().prepare("postgres", &format!("CREATE ROLE {role} LOGIN"));
    let mut balancer = start(
        Conf::of(shared()).set("login_cache_ttl", "1"),
        "host all postgres all trust\nhost all +pg_read_all_stats all reject",
    );
    let target = balancer.target("postgres").with_user(&role);
    assert_eq!(refusal(&target), "");
    shared().on_primary("postgres", &format!("GRANT pg_monitor TO {role}"));
    wait::until_equal("28000".to_owned(), || refusal(&target));
    balancer.rewrite(|conf| conf.set("sr_check_database", "missing"));
    balancer.reload();
    wait::until_equal("08004".to_owned(), || refusal(&target.with_user("bob")));
    shared().on_primary("postgres", &format!("DROP ROLE {role}"));
}

#[test]
fn peer_admits_only_the_system_user() {
    let own = base::sys::process::user_name().unwrap();
    let conf = Conf::of(shared()).set("pgbouncer_admin_users", &format!("'{own}, stranger'"));
    let balancer = start(conf, "local pgbouncer all peer");
    let error = |user| login_error(&balancer.unix_target("pgbouncer").with_user(user), "false");
    assert_eq!(error(&own), None);
    assert!(error("stranger").unwrap().contains("Peer authentication failed"));
}
