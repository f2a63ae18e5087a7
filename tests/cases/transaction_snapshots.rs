//! A transaction at REPEATABLE READ or above has one snapshot, although several nodes serve the session.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use super::fixture::{Fixture, reads_on_node_1};
use crate::harness::message::Reply;
use crate::harness::{Client, server_version};

const PORT: &str = "SELECT inet_server_port() FROM t LIMIT 1";
const COUNT: &str = "SELECT count(*) FROM t";

/// Statements that open a transaction which keeps its snapshot.
const BEGINS: [&[&str]; 8] = [
    &["BEGIN ISOLATION LEVEL REPEATABLE READ"],
    &["START TRANSACTION ISOLATION LEVEL SERIALIZABLE"],
    &["BEGIN", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"],
    &["BEGIN", "SET transaction_isolation = 'repeatable read'"],
    &["SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL REPEATABLE READ", "BEGIN"],
    &["SET default_transaction_isolation = 'repeatable read'", "BEGIN"],
    &["SELECT set_config('default_transaction_isolation', 'repeatable read', false)", "BEGIN"],
    &["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY", "SET TRANSACTION READ WRITE"],
];

/// The same for READ ONLY transactions, whose snapshot may be on a standby.
const READ_ONLY_BEGINS: [&[&str]; 4] = [
    &["BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"],
    &["BEGIN ISOLATION LEVEL REPEATABLE READ", "SET TRANSACTION READ ONLY"],
    &["SET default_transaction_read_only = on", "BEGIN ISOLATION LEVEL REPEATABLE READ"],
    &["SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY", "BEGIN"],
];

/// Runs a statement in either protocol.
fn run(client: &mut Client, is_extended: bool, sql: &str) -> Reply {
    if is_extended { client.extended(sql, &[]) } else { client.query(sql) }
}

/// Calls `check` for both pool modes, with and without the fast path, and for both protocols.
fn in_each_mode(topic: &str, check: impl Fn(&Fixture, bool)) {
    for mode in ["session", "transaction"] {
        let fixture = Fixture::new(topic, |conf| reads_on_node_1(conf).set("pool_mode", mode));
        for is_extended in [false, true] {
            check(&fixture, is_extended);
        }
    }
}

#[test]
fn snapshot_of_a_writing_transaction_is_on_the_primary() {
    in_each_mode("snapshot_write", |fixture, is_extended| {
        for begin in BEGINS {
            let mut client = fixture.client();
            // The same text was balanced before.
            let port = run(&mut client, is_extended, PORT).succeeded().value().unwrap();
            assert_eq!(fixture.cluster.node_of_port(&port), 1);
            for sql in begin {
                run(&mut client, is_extended, sql).succeeded();
            }
            let port = run(&mut client, is_extended, PORT).succeeded().value().unwrap();
            assert_eq!(fixture.cluster.node_of_port(&port), 0, "{begin:?}");
            fixture.client().query("UPDATE t SET n = n + 1").succeeded();
            let update = run(&mut client, is_extended, "UPDATE t SET n = 0");
            assert_eq!(update.error_code(), "40001", "the update of the other session is lost: {begin:?}");
            client.query("ROLLBACK").succeeded();
        }
    });
}

#[test]
fn snapshot_of_a_read_only_transaction_stays_on_its_standby() {
    in_each_mode("snapshot_read", |fixture, is_extended| {
        for begin in READ_ONLY_BEGINS {
            // Such a session runs its transactions on the primary, unless the server reports that they are read-only.
            if begin[0].starts_with("SET")
                && !server_version::has_or_skips(14, "reports of default_transaction_read_only")
            {
                continue;
            }
            let mut client = fixture.client();
            let reads = [
                PORT,
                "SELECT inet_server_port() FROM pg_class LIMIT 1",
                "/* x */ SELECT inet_server_port() FROM t",
                "SELECT inet_server_port() FROM t WHERE random() < 2",
                "SELECT inet_server_port() FROM t WHERE pg_is_in_recovery() IS NOT NULL",
                PORT,
            ];
            // The route of a known text is reused.
            for sql in reads.iter().chain(begin) {
                run(&mut client, is_extended, sql).succeeded();
            }
            for sql in reads {
                let port = run(&mut client, is_extended, sql).succeeded().value().unwrap();
                assert_eq!(fixture.cluster.node_of_port(&port), 1, "{begin:?}: {sql}");
            }
            let reply = client.query("SELECT 1; SELECT inet_server_port() FROM t").succeeded();
            let port = reply.rows()[1][0].clone().unwrap();
            assert_eq!(fixture.cluster.node_of_port(&port), 1, "{begin:?}: several statements");
            let declare = "DECLARE c CURSOR FOR SELECT inet_server_port() FROM t";
            run(&mut client, is_extended, declare).succeeded();
            let port = run(&mut client, is_extended, "FETCH 1 FROM c").succeeded().value().unwrap();
            assert_eq!(fixture.cluster.node_of_port(&port), 1, "{begin:?}: a cursor");
            assert_eq!(run(&mut client, is_extended, "DELETE FROM t").error_code(), "25006");
            client.query("ROLLBACK").succeeded();
        }
    });
}

/// Returns a read that differs for each case, because transactions that need the primary are recognized by their first read.
pub(super) fn first_read(case: impl Hash) -> String {
    let name = BuildHasherDefault::<DefaultHasher>::default().hash_one(case);
    format!("SELECT FROM t AS t{name} WHERE t{name}.n = 0")
}

/// Returns the rows that a read counts after another session has inserted one since the snapshot, or its SQLSTATE.
fn count_in_snapshot(fixture: &Fixture, client: &mut Client, is_extended: bool, steps: [&str; 2]) -> String {
    fixture.cluster.prepare(&fixture.database, "TRUNCATE t");
    for sql in [READ_ONLY_BEGINS[0][0], &first_read((is_extended, steps))] {
        run(client, is_extended, sql).succeeded();
    }
    fixture.cluster.prepare(&fixture.database, "INSERT INTO t VALUES (1)");
    run(client, is_extended && !steps[0].contains(';'), steps[0]).succeeded();
    let reply = run(client, is_extended && !steps[1].contains(';'), steps[1]);
    client.query("ROLLBACK").succeeded();
    reply.error().map_or_else(|| reply.value().unwrap(), |error| error.code)
}

#[test]
fn read_only_transaction_never_reads_a_second_snapshot() {
    in_each_mode("snapshot_second", |fixture, is_extended| {
        let function = "CREATE OR REPLACE FUNCTION count_rows() RETURNS bigint STABLE LANGUAGE sql";
        fixture.cluster.prepare(&fixture.database, &format!("{function} AS '{COUNT}'"));
        let mut client = fixture.client();
        for _ in 0..2 {
            let steps = ["LOCK TABLE t IN ACCESS SHARE MODE", COUNT];
            assert_eq!(count_in_snapshot(fixture, &mut client, is_extended, steps), "0");
        }
        client.query("CREATE TEMPORARY TABLE own ()").succeeded();
        assert_eq!(count_in_snapshot(fixture, &mut client, is_extended, [COUNT, COUNT]), "0");
        for steps in [
            [COUNT, "SELECT count(*), pg_backend_pid() FROM t"],
            [COUNT, "SELECT count_rows(), pg_backend_pid()"],
            ["SAVEPOINT a; ROLLBACK TO a", COUNT],
            [COUNT, "DECLARE c CURSOR WITH HOLD FOR SELECT count(*) FROM t; FETCH c"],
            [COUNT, "SET LOCAL work_mem = '5MB'; SELECT count(*) FROM t"],
            ["SELECT set_config('app.a', random()::text, true)", COUNT],
        ] {
            let mut client = fixture.client();
            let attempts = [(); 2].map(|()| count_in_snapshot(fixture, &mut client, is_extended, steps));
            assert_eq!(attempts, ["40001", "0"], "{steps:?}");
        }
    });
}

#[test]
fn statement_that_a_standby_refuses_succeeds_in_a_retry() {
    in_each_mode("snapshot_refused", |fixture, is_extended| {
        fixture.cluster.prepare(&fixture.database, "CREATE UNLOGGED TABLE IF NOT EXISTS scratch ()");
        let mut direct = Client::connect(&fixture.cluster.target(0, &fixture.database));
        for sql in [
            "SELECT count(*) FROM scratch",
            "SELECT count(*), pg_current_xact_id() FROM t",
            "SELECT count(*), pg_current_wal_lsn() FROM t",
            "SELECT count(*), pg_backend_pid() FROM t",
        ] {
            let expected = count_in_snapshot(fixture, &mut direct, is_extended, [COUNT, sql]);
            // A pool of the application may repeat the transaction on another connection.
            let attempt = |()| count_in_snapshot(fixture, &mut fixture.client(), is_extended, [COUNT, sql]);
            assert_eq!([(); 2].map(attempt), ["40001", &expected], "{sql}");
        }
    });
}

#[test]
fn setting_of_a_function_outlives_a_snapshot_on_a_standby() {
    in_each_mode("snapshot_setting", |fixture, is_extended| {
        let name = format!("set_tenant_{is_extended}");
        let body = "SELECT set_config(''app.tenant'', $1, false)";
        let create = format!("CREATE FUNCTION {name}(text) RETURNS text LANGUAGE sql AS '{body}'");
        fixture.cluster.prepare(&fixture.database, &create);
        // At first the function is unknown.
        for tenant in ["one", "two"] {
            let mut client = fixture.client();
            for sql in [READ_ONLY_BEGINS[0][0], COUNT, &format!("SELECT {name}('{tenant}')"), "COMMIT"] {
                run(&mut client, is_extended, sql).succeeded();
            }
            assert_eq!(client.query_value("SELECT current_setting('app.tenant', true)"), tenant);
        }
    });
}

#[test]
fn isolation_level_of_the_role_or_database_is_known() {
    in_each_mode("snapshot_role", |fixture, is_extended| {
        let node_of_read = |client: &mut Client| {
            run(client, is_extended, "BEGIN").succeeded();
            let port = run(client, is_extended, PORT).succeeded().value().unwrap();
            client.query("COMMIT").succeeded();
            fixture.cluster.node_of_port(&port)
        };
        let options = [("options", "-c default_transaction_isolation=repeatable\\ read")];
        let mut client = Client::try_connect(&fixture.target(), &options).unwrap();
        assert_eq!(node_of_read(&mut client), 0, "startup option");
        client.query("SET default_transaction_isolation = 'read committed'").succeeded();
        assert_eq!(node_of_read(&mut client), 1, "SET");
        client.query("RESET default_transaction_isolation").succeeded();
        assert_eq!(node_of_read(&mut client), 0, "RESET");

        let database = &fixture.database;
        let alter = format!("ALTER ROLE bob IN DATABASE {database} SET default_transaction_isolation");
        fixture.cluster.prepare(database, &format!("GRANT SELECT ON t TO bob; {alter} = 'repeatable read'"));
        let mut client = Client::connect(&fixture.target().with_user("bob"));
        assert_eq!(node_of_read(&mut client), 0, "ALTER ROLE");
    });
}

#[test]
fn quirks_balance_the_reads_of_each_isolation_level() {
    let fixture = Fixture::new("snapshot_quirks", |conf| reads_on_node_1(conf).set("pgpool_quirks", "on"));
    let mut client = fixture.client();
    client.query("BEGIN ISOLATION LEVEL REPEATABLE READ").succeeded();
    assert_eq!(fixture.cluster.node_of_port(&client.query_value(PORT)), 1);
    client.query("COMMIT").succeeded();
}

#[test]
fn transaction_of_duckdb_reads_on_the_primary() {
    let fixture = Fixture::new("duckdb", reads_on_node_1);
    let mut client = fixture.client();
    assert_eq!(fixture.cluster.node_of_port(&client.query_value(PORT)), 1);
    client.query("BEGIN TRANSACTION ISOLATION LEVEL REPEATABLE READ READ ONLY").succeeded();
    assert_eq!(fixture.cluster.node_of_port(&client.query_value(PORT)), 0);
    let export = client.query("SELECT pg_is_in_recovery(), pg_export_snapshot()").succeeded();
    assert_eq!(export.column("pg_is_in_recovery"), ["f"]);
}

#[test]
fn snapshot_is_exported_only_on_the_primary() {
    in_each_mode("snapshot_export", |fixture, is_extended| {
        let begin = READ_ONLY_BEGINS[0][0];
        for export in [
            "SELECT pg_export_snapshot()",
            "SELECT pg_export_snapshot(), pg_is_in_recovery()",
            "SELECT pg_export_snapshot(), pg_is_in_recovery(), (SELECT count(*) FROM pg_stat_wal_receiver)",
        ] {
            let mut client = fixture.client();
            let mut attempt = || {
                for sql in ["ROLLBACK", begin, &first_read((is_extended, export))] {
                    run(&mut client, is_extended, sql).succeeded();
                }
                run(&mut client, is_extended, export)
            };
            assert_eq!(attempt().error_code(), "40001", "{export}");
            let snapshot = attempt().succeeded().rows()[0][0].clone().unwrap();
            fixture.cluster.prepare(&fixture.database, "INSERT INTO t VALUES (1)");
            let mut reader = fixture.client();
            reader.query(begin).succeeded();
            reader.query(&format!("SET TRANSACTION SNAPSHOT '{snapshot}'")).succeeded();
            assert_eq!(reader.query_value(COUNT), client.query_value(COUNT), "{export}");
        }
    });
}
