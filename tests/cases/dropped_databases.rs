//! Clients protect their database as on a direct connection, although they hold no server connection.

use super::fixture::Fixture;
use crate::harness::{Client, wait};

fn login_error(fixture: &Fixture) -> Option<String> {
    Client::try_connect(&fixture.target(), &[]).err().map(|error| error.code)
}

#[test]
fn database_with_a_client_is_not_dropped_renamed_or_copied() {
    let fixture = Fixture::new("in_use", |conf| conf);
    let (name, mut client) = (&fixture.database, fixture.client());
    let admin = || Client::connect(&fixture.balancer.target("postgres"));
    let drop_database = format!("DROP DATABASE {name}");
    let mut waiting = [admin(), admin(), admin(), admin()];
    waiting[0].simple(&drop_database).send();
    waiting[1].parse("", &drop_database).bind("", "", &[]).execute("", 0).sync().send();
    waiting[2].simple(&format!("ALTER DATABASE {name} RENAME TO {name}_2")).send();
    waiting[3].simple(&format!("CREATE DATABASE {name}_3 TEMPLATE {name}")).send();
    for admin in &mut waiting {
        assert_eq!(admin.read_until_ready().error_code(), "55006");
    }
    client.query("INSERT INTO t VALUES (2)").succeeded();
    // The statement waits for a client that is leaving.
    waiting[0].simple(&drop_database).send();
    client.terminate();
    waiting[0].read_until_ready().succeeded();
    (0..4).for_each(|_| assert_eq!(login_error(&fixture).as_deref(), Some("3D000")));
}

#[test]
fn forced_drop_ends_the_sessions_only_if_it_succeeds() {
    let fixture = Fixture::new("forced_drop", |conf| conf);
    let mut client = fixture.client();
    let postgres = fixture.balancer.target("postgres");
    let sql = format!("DROP DATABASE {} WITH (FORCE)", fixture.database);
    assert_eq!(Client::connect(&postgres.with_user("alice")).query(&sql).error_code(), "42501");
    assert_eq!(client.query_value("SELECT n FROM t"), "1");
    Client::connect(&postgres).query(&sql).succeeded();
    assert_eq!(client.read().unwrap().report().code, "57P01");
}

#[test]
fn database_dropped_on_the_server_rejects_clients() {
    let fixture = Fixture::new("dropped_directly", |conf| conf.set("num_init_children", "1"));
    let mut client = fixture.client();
    fixture.cluster.prepare("postgres", &format!("DROP DATABASE {} WITH (FORCE)", fixture.database));
    assert_eq!(login_error(&fixture).as_deref(), Some("3D000"));
    assert_eq!(client.simple("INSERT INTO t VALUES (2)").send().read().unwrap().report().code, "3D000");
    assert!(client.is_closed_within(wait::LIMIT));
}

#[test]
fn only_a_permitted_statement_closes_idle_connections() {
    for mode in ["transaction", "session"] {
        let fixture =
            Fixture::new("refused_drop", |conf| conf.set("pool_mode", mode).set("num_init_children", "1"));
        let (name, cluster) = (&fixture.database, fixture.cluster);
        cluster.prepare("postgres", &format!("ALTER DATABASE {name} OWNER TO bob"));
        let connect = |user| Client::connect(&fixture.balancer.target("postgres").with_user(user));
        let [mut stranger, mut owner] = ["alice", "bob"].map(connect);
        let mut client = fixture.client();
        let pid = client.query_value("INSERT INTO t VALUES (2) RETURNING pg_backend_pid()");
        client.terminate();
        let drop_database = format!("DROP DATABASE {name}");
        let rename = format!("ALTER DATABASE {name} RENAME TO {name}_2");
        for sql in [
            &drop_database,
            &rename,
            &format!("{drop_database} WITH (FORCE)"),
            &format!("CREATE DATABASE {name}_2 TEMPLATE {name}"),
            &format!("ALTER DATABASE {name} SET TABLESPACE pg_default"),
        ] {
            assert_eq!(stranger.query(sql).error_code(), "42501", "{sql}");
            assert_eq!(stranger.extended(sql, &[]).error_code(), "42501", "{sql}");
        }
        assert_eq!(owner.query(&rename).error_code(), "42501", "it needs CREATEDB");
        owner.query("BEGIN").succeeded();
        assert_eq!(owner.query(&drop_database).error_code(), "25001");
        owner.query("ROLLBACK").succeeded();

        let count = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {pid}");
        assert_eq!(cluster.on_primary("postgres", &count), "1", "{mode}");
        match mode {
            "session" => owner.query(&drop_database).succeeded(),
            _ => owner.extended(&drop_database, &[]).succeeded(),
        };
    }
}
