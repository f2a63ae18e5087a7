//! `bctl cluster move --prepare`, from an empty cluster to the switch.

use super::*;
use crate::harness::certs::Authority;
use crate::harness::{grown_schema, tools};

const PREPARE: &str = "move --prepare --timeout 60";
const PASSWORD: &str = "s3cret of mover";

/// A name that needs quotes in SQL, and looks like a connection string.
const SHOP: &str = "Shop's port=1";

const SHOP_SCHEMA: &str = "CREATE EXTENSION citext;
    CREATE TABLE items (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, name citext, twice int GENERATED ALWAYS AS (2 * id) STORED);
    INSERT INTO items (name) SELECT 'Ä' || n FROM generate_series(1, 1000) n; GRANT ALL ON items TO staff;
    CREATE VIEW middle AS SELECT 0::int8 AS n; CREATE MATERIALIZED VIEW top AS SELECT n FROM middle;
    CREATE MATERIALIZED VIEW base AS SELECT count(*) AS n FROM items; CREATE OR REPLACE VIEW middle AS SELECT n FROM base;
    GRANT SELECT ON top TO staff; CREATE POLICY of_staff ON items TO staff USING (true);
    ALTER TABLE items OWNER TO bob, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";

fn with_empty_cluster(standbys: usize) -> Pair {
    let pair =
        Pair { old: Cluster::without_standbys(), new: Cluster::private_with_standbys(Some(18), standbys) };
    pair.new.on_primary(DB, "DROP ROLE alice, bob, md5_user, scram_user, password_user");
    pair.old.on_primary(DB, &format!("{LEDGER}; {SCHEMA}"));
    pair
}

/// Returns the numbers of slots, publications and subscriptions.
fn count_replication(pair: &Pair) -> String {
    let count =
        |cluster: &Cluster, rows: &str| cluster.on_primary(DB, &format!("SELECT count(*) FROM {rows}"));
    [
        count(&pair.old, "pg_replication_slots"),
        count(&pair.old, "pg_publication"),
        count(&pair.new, "pg_subscription"),
    ]
    .join(" ")
}

/// Runs the commands of doc/cluster-move.md under load, with TLS and passwords.
fn move_in_four_commands(pair: &Pair, start: impl FnOnce(Conf) -> Balancer) -> String {
    let Pair { old, new } = pair;
    pair.allow_subscriptions();
    let authority = Authority::new();
    for cluster in [old, new] {
        cluster.prepare(DB, &format!("CREATE ROLE mover SUPERUSER LOGIN PASSWORD '{PASSWORD}'"));
        authority.secure(cluster);
        set_hba(cluster, 0, "hostssl all mover all scram-sha-256\nhost all mover all reject");
    }
    old.on_primary(DB, &format!("CREATE DATABASE \"{SHOP}\" OWNER bob"));
    old.on_primary(DB, "CREATE ROLE staff; GRANT staff TO alice GRANTED BY mover; ALTER ROLE alice SET work_mem = '9MB'; ALTER DATABASE postgres SET app.mode = 'a b'; INSERT INTO parts VALUES (1)");
    old.on_primary(SHOP, SHOP_SCHEMA);
    let log_start = new.primary().log.text().len();
    let mut balancer = start(
        pair.conf()
            .unset("cluster_move_target")
            .set("recovery_user", "mover")
            .set("recovery_password", &format!("'{PASSWORD}'"))
            // The servers may not read their HOME, where libpq looks for a certificate.
            .set("cluster_move_source", "'sslcert=/nonexistent'")
            .set("backend_sslmode", "'verify-ca'")
            .set("backend_sslrootcert", &format!("'{}'", authority.cert().display())),
    );
    balancer.wait_roles();
    let load = Workload::start(&[balancer.target(DB)], 8, new.targets());

    balancer.rewrite(|conf| conf.set("cluster_move_target", &pair.target()));
    let mut reload = Command::new(own_tool("bctl"));
    reload.args(["-p", &balancer.rest_port().to_string(), "reload"]).env("HOME", balancer.dir.path());
    CommandOutput::from(reload.output().unwrap()).succeeded();
    let mut output = finish(bctl(&balancer, PREPARE)).succeeded().out;
    old.on_primary(SHOP, "INSERT INTO items DEFAULT VALUES");
    output += &finish(bctl(&balancer, "move --timeout 60")).succeeded().out;

    (0..3).for_each(|_| load.wait_writes());
    let verdict = load.finish(0);
    verdict.assert_sound();
    verdict.assert_only_open_transactions_failed(0);
    eprintln!("{output}Longest time without writes: {:?}", verdict.without_writes);
    assert!(output.contains("1 of 1 tables copied") && !output.contains("could not"), "{output}");
    assert_writes_to(&balancer, new);
    let insert =
        "INSERT INTO items DEFAULT VALUES RETURNING (twice, (TABLE top), current_setting('work_mem'))";
    assert_eq!(
        Client::connect(&balancer.target(SHOP).with_user("alice")).query_value(insert),
        "(2004,1001,9MB)"
    );
    assert_eq!(count_replication(pair), "0 0 0");
    for text in [&output, &balancer.log(), &new.primary().log.text()[log_start..]] {
        assert!(!text.contains("s3cret") && !text.contains("SCRAM-SHA-256$"), "{text}");
    }
    output
}

#[test]
fn four_commands_move_to_an_empty_cluster() {
    move_in_four_commands(&with_empty_cluster(0), Balancer::start);
}

/// Starts a copy, and blocks its first slot with an open transaction.
fn stop_in_copy(pair: &Pair, balancer: &Balancer) -> (Child, Client) {
    let writer = begin(&pair.old, WRITE);
    let command = bctl(balancer, PREPARE);
    wait::until_equal("1 1 0".to_owned(), || count_replication(pair));
    (command, writer)
}

#[test]
fn refused_or_failed_copy_leaves_nothing_behind() {
    let pair = with_empty_cluster(0);
    let Pair { old, new } = &pair;
    let balancer = start(pair.conf());
    old.on_primary(DB, "CREATE TABLE keyless (); CREATE TABLE documents (body json); ALTER TABLE documents REPLICA IDENTITY FULL; CREATE UNLOGGED TABLE fast (); SELECT lo_create(7)");
    new.on_primary(DB, "CREATE TABLE precious ()");
    assert_fails(
        bctl(&balancer, "move --prepare --accept identities"),
        &[
            "UPDATE and DELETE: public.keyless;",
            "compared: public.documents;",
            "is not empty: table public.precious;",
            "wal_level = logical",
            "public.fast",
            "large objects",
            "nothing was changed",
        ],
    );
    assert_eq!(new.on_primary(DB, "SELECT to_regrole('alice') IS NULL"), "t");
    assert_eq!(count_replication(&pair), "0 0 0");
    old.on_primary(DB, "DROP TABLE keyless, documents, fast; SELECT lo_unlink(7)");
    new.on_primary(DB, "DROP TABLE precious");
    drop(balancer);
    pair.allow_subscriptions();
    let balancer = start(pair.conf());

    let (command, writer) = stop_in_copy(&pair, &balancer);
    balancer.signal(Signal::SIGUSR2);
    balancer.wait_log("a move to another cluster is in progress");
    kill(Pid::from_raw(command.id().cast_signed()), Signal::SIGINT).unwrap();
    assert_fails(command, &["interrupted", "is empty again"]);
    assert_eq!(count_replication(&pair), "0 0 0");
    drop(writer);

    // The second database has a row that its copy rejects.
    old.on_primary(DB, "CREATE DATABASE second");
    old.on_primary("second", "CREATE TABLE t (n int PRIMARY KEY); INSERT INTO t VALUES (0); ALTER TABLE t ADD CHECK (n > 0) NOT VALID");
    assert_fails(bctl(&balancer, PREPARE), &["could not copy public.t", "is empty again"]);
    assert_eq!(count_replication(&pair), "0 0 0");
    assert_eq!(new.on_primary(DB, "SELECT count(*) FROM pg_database WHERE datname = 'second'"), "0");
}

mod long {
    use super::*;

    #[test]
    fn grown_schema_moves_with_the_newer_programs() {
        let pair = with_empty_cluster(1);
        let database = grown_schema::create(&pair.old, "grown", 3);
        pair.old.on_primary(
            &database,
            "DO $$ DECLARE name regclass; BEGIN
            FOR name IN SELECT oid FROM pg_class c WHERE oid >= 16384 AND relkind = 'r' LOOP
                EXECUTE format('ALTER TABLE %s SET LOGGED, REPLICA IDENTITY FULL', name);
            END LOOP; END $$",
        );
        let bin = tools::installed("postgres/18/bin");
        let path = format!("PATH={}:/usr/bin:/bin", bin.display());
        let output = move_in_four_commands(&pair, |conf| {
            Balancer::start_with_launcher(conf, |_| vec!["env".to_owned(), path])
        });
        assert!(output.contains("postgres/18/bin"), "{output}");
    }

    #[test]
    fn slots_are_removed_after_a_crash_and_by_abandon() {
        let pair = with_empty_cluster(0);
        pair.allow_subscriptions();
        let mut balancer = start(pair.conf().set("cluster_move_source", "'port=1'"));
        assert_fails(
            bctl(&balancer, PREPARE),
            &["could not subscribe", "cluster_move_source", "is empty again"],
        );
        balancer.rewrite(|conf| conf.unset("cluster_move_source"));
        balancer.reload();
        let (command, writer) = stop_in_copy(&pair, &balancer);
        balancer.kill();
        drop(finish(command));
        // The operator has given the move up.
        balancer.rewrite(|conf| conf.unset("cluster_move_target"));
        balancer.start_again(&[]);
        wait::until_equal("0 0 0".to_owned(), || count_replication(&pair));
        drop(writer);
        balancer.rewrite(|conf| conf.set("cluster_move_target", &pair.target()));
        balancer.reload();
        balancer.wait_roles();

        pair.new.on_primary(DB, "DROP TABLE ledger, parts CASCADE; DROP SEQUENCE \"it's\"");
        finish(bctl(&balancer, PREPARE)).succeeded();
        assert_fails(bctl(&balancer, PREPARE), &["prepared already"]);
        assert_eq!(count_replication(&pair), "1 1 1");
        finish(bctl(&balancer, "move --abandon")).succeeded();
        assert_eq!(count_replication(&pair), "0 0 0");
    }
}
