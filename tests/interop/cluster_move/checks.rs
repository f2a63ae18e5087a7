//! The checks of clients, rows and other consumers before a move.

use std::io::{Read, Write};

use super::*;
use crate::harness::tools;

#[test]
fn move_refuses_a_cluster_that_would_fail_clients() {
    let pair = Pair::start(0, 1);
    let Pair { old, new } = &pair;
    old.on_primary(DB, "CREATE ROLE scram_user LOGIN PASSWORD 'secret'");
    let verifier = old.on_primary(DB, "SELECT rolpassword FROM pg_authid WHERE rolname = 'scram_user'");
    new.on_primary(DB, &format!("CREATE ROLE scram_user LOGIN PASSWORD '{verifier}'"));
    pair.on_both(DB, "CREATE ROLE checker LOGIN; CREATE ROLE owners ROLE alice; ALTER ROLE alice NOINHERIT; CREATE MATERIALIZED VIEW ratio AS SELECT 1 / (count(*) - 2) FROM parts");
    old.on_primary(DB, "INSERT INTO parts VALUES (1), (2); INSERT INTO ledger VALUES (1, 1)");
    let hba = "host all scram_user all scram-sha-256\nhost all all all trust\n";
    let balancer =
        Balancer::start_with(pair.conf().set("health_check_user", "checker"), &[("pool_hba.conf", hba)]);
    balancer.wait_roles();
    let target = |user| balancer.target(DB).with_user(user);
    // Only the session has the keys for this login.
    let mut scram = tools::psql(&target("scram_user"))
        .env("PGPASSWORD", "secret")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    scram.stdin.as_mut().unwrap().write_all(b"SELECT 1;\n").unwrap();
    scram.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    assert_fails(
        bctl(&balancer, "move --timeout 60"),
        &["could not fill materialized view public.ratio", "--accept views\n"],
    );

    let [mut owner, mut outdated] = ["alice", "alice"].map(|user| Client::connect(&target(user)));
    owner.query("SET ROLE owners").succeeded();
    // PostgreSQL 16 has renamed this parameter.
    outdated.query("SET force_parallel_mode = on").succeeded();
    let mut departed = Client::connect(&target("bob"));
    departed.query("SELECT txid_current()").succeeded();
    departed.terminate();
    old.on_primary(DB, "GRANT CREATE ON SCHEMA public TO owners");
    old.on_primary(DB, "SELECT pg_create_logical_replication_slot('feed', 'pgoutput'), pg_create_physical_replication_slot('backup')");
    new.on_primary(DB, "DELETE FROM parts WHERE n = 1; UPDATE ledger SET round = 2");
    new.on_primary(DB, "ALTER SYSTEM SET TimeZone = 'Pacific/Nauru'");
    set_hba(new, 0, "host all checker,bob all reject");
    set_hba(new, 1, "host all scram_user all reject");
    assert_fails(
        bctl(&balancer, "move --timeout 60"),
        &[
            &format!("logins: user scram_user in database postgres on 127.0.0.1:{}", new.nodes[1].port),
            "logins: user checker",
            "logins: user bob",
            "could not restore force_parallel_mode",
            "TimeZone is 'Pacific/Nauru'",
            "role owners loses CREATE on schema public",
            "public.part has 2 rows in the old cluster, and 1 in",
            "public.ledger has other values",
            "slots: database postgres: the consumer of slot feed",
            "warning: the consumer of slot backup",
            "rows,logins,privileges,settings,slots",
        ],
    );
    assert!(!balancer.log_contains("Pausing all members"));
    assert_writes_to(&balancer, old);
    finish(scram).succeeded();
}

mod long {
    use super::*;

    #[test]
    fn busy_table_that_lacks_a_row_stops_the_move() {
        let pair = Pair::start(0, 0);
        let balancer = start(pair.conf());
        pair.old.on_primary(
            DB,
            "INSERT INTO parts SELECT generate_series(1, 200000); INSERT INTO ledger VALUES (1, 1)",
        );
        wait::until_equal("1".to_owned(), || pair.new.on_primary(DB, "DELETE FROM ledger RETURNING 1"));
        pair.new.on_primary(DB, "DELETE FROM parts WHERE n = 7");
        let mut writer = Client::connect(&balancer.target(DB));
        let mut command = bctl(&balancer, "move --timeout 60");
        while command.try_wait().unwrap().is_none() {
            writer.query(&format!("{WRITE}; UPDATE parts SET n = n WHERE n = 1")).succeeded();
        }
        assert_fails(
            command,
            &[
                "table public.ledger has",
                "public.part has other first or last rows",
                "not checked: large tables",
                "was undone",
            ],
        );
        assert_writes_to(&balancer, &pair.old);
    }
}
