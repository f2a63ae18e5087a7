//! `pool_mode = session` with a pool size, and `pool_mode = statement`.

use super::fixture::Fixture;
use crate::harness::tools;

#[test]
fn session_waits_until_another_one_has_ended() {
    let fixture = Fixture::new("session_queue", |conf| {
        conf.set("pool_mode", "session")
            .set("default_pool_size", "1")
            .set("max_db_connections", "1")
            .set("query_wait_notify", "1")
            .weights([1, 0, 0])
    });
    // Clients without a statement take no place.
    let [_silent, mut first, mut second] = [(); 3].map(|()| fixture.client());
    first.query("SET work_mem = '7MB'").succeeded();
    second.simple("SHOW work_mem").send();
    assert!(second.read_until('N').notices()[0].message.contains("the statement waits"));
    assert_eq!(first.query_value("SHOW work_mem"), "7MB");
    first.terminate();
    assert_ne!(second.read_until_ready().value().unwrap(), "7MB");
}

#[test]
fn wait_in_session_mode_ends_at_query_wait_timeout() {
    let fixture = Fixture::new("session_wait", |conf| {
        conf.set("database_name0", "'*'")
            .set("database_pool_mode0", "session")
            .set("database_pool_size0", "1")
            .set("query_wait_timeout", "1")
            .set("num_init_children", "1")
            .weights([1, 0, 0])
    });
    let [mut first, mut second] = [(); 2].map(|()| fixture.client());
    first.query("SELECT 1").succeeded();
    second.assert_query_ends("SELECT 1", "53Q01");
    drop(first);
    fixture.client().query("SELECT 1").succeeded();
}

#[test]
fn session_mode_serves_120_clients_that_need_two_nodes() {
    let fixture = Fixture::new("session_crowd", |conf| conf.set("pool_mode", "session"));
    let script = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&script, "SELECT 1;\nINSERT INTO t VALUES (2);\nSELECT 2;").unwrap();
    let mut load = tools::pgbench(&fixture.target());
    tools::run(load.args(["-n", "-c120", "-t2", "-f"]).arg(script.path())).succeeded();
    assert_eq!(fixture.client().query_value("SELECT count(*) FROM t WHERE n = 2"), "240");
}

#[test]
fn statement_mode_closes_sessions_with_open_transactions() {
    let fixture = Fixture::new("statement_mode", |conf| {
        conf.set("pool_mode", "statement").set("default_pool_size", "1")
    });
    let mut staying = fixture.client();
    staying.query("BEGIN; INSERT INTO t VALUES (2); COMMIT").succeeded();
    let mut clients = [(); 3].map(|()| fixture.client());
    clients[0].simple("BEGIN");
    clients[1].simple("BEGIN; INSERT INTO t VALUES (3)");
    clients[2].parse("", "START TRANSACTION").bind("", "", &[]).execute("", 0).sync();
    for mut client in clients {
        let reply = client.send().read_until('E');
        let error = reply.error().unwrap();
        assert_eq!((&*error.severity, &*error.code, reply.kinds().contains('Z')), ("FATAL", "08P01", false));
    }
    assert_eq!(staying.query_value("SELECT max(n) FROM t"), "2");
}
