//! The commands of doc/major-upgrade.md take a database from Debian's PostgreSQL to version 18, while clients write to it.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{env, fs, thread};

use crate::harness::balancer::Conf;
use crate::harness::load::{self, Load, LoadReport};
use crate::harness::recovery::source;
use crate::harness::tools::{self, CommandOutput, own_tool};
use crate::harness::{Balancer, Client, Cluster, wait};

const DB: &str = "shop";

/// One of each kind of object that logical replication does not copy by itself. `counter` has no primary key.
const SCHEMA: &str = "SET ROLE alice;
    CREATE TABLE orders (id bigserial PRIMARY KEY, ticket bigint, document oid);
    CREATE SEQUENCE \"Tickets\" INCREMENT -1;
    CREATE TABLE counter AS SELECT 0 AS orders;
    CREATE UNLOGGED TABLE recent (id bigint);
    CREATE MATERIALIZED VIEW answer AS SELECT 42";

/// Overrides `default_transaction_read_only`, as lib/pq does in each transaction.
const ORDER: &str = "BEGIN READ WRITE;
    INSERT INTO orders (ticket, document) VALUES (nextval('\"Tickets\"'), lo_from_bytea(0, 'text')) RETURNING id;
    INSERT INTO recent SELECT currval('orders_id_seq');
    UPDATE counter SET orders = orders + 1;
    COMMIT";

/// Both clusters, pgbalancer, and the clients that write through it.
struct Upgrade {
    load: Load,
    /// The IDs of the orders whose commits were acknowledged.
    acknowledged: Arc<Mutex<Vec<String>>>,
    balancer: Balancer,
    old: Cluster,
    new: Cluster,
}

impl Upgrade {
    /// Starts everything, and follows the page up to the pause.
    fn copy_rows(max_pause_duration: &str) -> Upgrade {
        let old = Cluster::private_with_standbys(None, 1);
        let new = Cluster::private_with_standbys(Some(18), 1);
        new.prepare("postgres", "DROP ROLE alice, bob, md5_user, scram_user, password_user");
        new.on_primary("postgres", "ALTER SYSTEM SET wal_retrieve_retry_interval = 100");
        new.on_primary("postgres", "SELECT pg_reload_conf()");
        old.on_primary("postgres", "ALTER SYSTEM SET wal_level = logical");
        old.on_node(1, "postgres", "ALTER SYSTEM SET wal_retrieve_retry_interval = 100");
        old.on_node(1, "postgres", "SELECT pg_reload_conf()");
        old.primary().stop();
        old.primary().start();
        // As in production, the WAL positions of the old cluster are far ahead of those of the new one.
        old.on_primary(
            "postgres",
            "SELECT pg_logical_emit_message(false, '', ''), pg_switch_wal() FROM generate_series(1, 5)",
        );
        old.on_primary("postgres", &format!("CREATE DATABASE {DB} OWNER alice"));
        old.prepare(DB, SCHEMA);

        let conf = Conf::of(&old).with_weighted_reads().set("rest_api_enabled", "on");
        let conf = conf.set("pgbouncer_admin_users", "'postgres'");
        let balancer = Balancer::start(conf.set("max_pause_duration", max_pause_duration));
        let mut text = fs::read_to_string(balancer.conf_path()).unwrap();
        for node in &new.nodes {
            text += &format!("\nbackend_port{} = {}\n", node.id, node.port);
        }
        fs::write(balancer.conf_path().with_extension("conf.new"), text).unwrap();

        let acknowledged = Arc::<Mutex<Vec<String>>>::default();
        let ids = Arc::clone(&acknowledged);
        let load = Load::start(&balancer.target(DB).with_user("alice"), 2, move |client, _, _| {
            thread::sleep(Duration::from_millis(20));
            let id = load::run(client, ORDER)?.value().unwrap();
            ids.lock().unwrap().push(id);
            Ok(())
        });
        let upgrade = Upgrade { load, acknowledged, balancer, old, new };
        upgrade.wait_for_orders();
        upgrade.follow(&["1.", "2.", "3."]);
        upgrade.wait_for_orders();
        upgrade
    }

    /// Runs the commands of the section whose heading begins with this text.
    fn run(&self, heading: &str) -> CommandOutput {
        let page = fs::read_to_string(source("doc/major-upgrade.md")).unwrap();
        let block = |heading: &str| {
            let section = page.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
            section.split("```sh\n").nth(1).unwrap().split("```").next().unwrap()
        };
        let address =
            |cluster: &Cluster| format!("host=127.0.0.1 port={} user=postgres", cluster.primary().port);
        let path = format!(
            "{}:{}:{}",
            self.new.primary().bin.display(),
            own_tool("bctl").parent().unwrap().display(),
            env::var("PATH").unwrap()
        );
        let mut shell = Command::new("timeout");
        shell.args(["60", "bash", "-euc", &[block("Before you begin"), block(heading)].concat()]);
        shell.env("OLD", address(&self.old)).env("NEW", address(&self.new)).env("DB", DB);
        shell.env("CONF", self.balancer.conf_path()).env("BCTL_PORT", self.balancer.rest_port().to_string());
        let home = self.balancer.dir.path();
        tools::run(shell.env("PATH", path).env("HOME", home).current_dir(home))
    }

    #[track_caller]
    fn follow(&self, headings: &[&str]) {
        for heading in headings {
            let output = self.run(heading);
            assert!(output.ok, "step {heading} {}{}", output.out, output.err);
        }
    }

    fn wait_for_orders(&self) {
        let before = self.load.completed_rounds();
        wait::until_true("further orders", || self.load.completed_rounds() >= before + 5);
    }

    /// Stops the clients, checks that the new cluster has all their data, and returns their errors.
    fn finish(self) -> LoadReport {
        self.wait_for_orders();
        let report = self.load.finish();
        let mut client = Client::connect(&self.new.target(0, DB).with_user("alice"));
        let complete = "SELECT id FROM orders JOIN recent USING (id) WHERE lo_get(document) = 'text'";
        let stored: BTreeSet<_> =
            client.query(complete).succeeded().rows().concat().into_iter().flatten().collect();
        let acknowledged = self.acknowledged.lock().unwrap();
        assert_eq!(Vec::from_iter(acknowledged.iter().filter(|id| !stored.contains(*id))), [""; 0], "lost");
        // A sequence that had started again would have repeated its values.
        assert_eq!(BTreeSet::from_iter(acknowledged.iter()).len(), acknowledged.len());
        assert!(report.errors.iter().all(|(_, error)| error.code != "23505"), "{report:?}");
        for count in ["count(DISTINCT ticket) FROM orders", "orders FROM counter"] {
            assert_eq!(client.query_value(&format!("SELECT {count}")), stored.len().to_string(), "{count}");
        }
        assert_eq!(client.query_value("TABLE answer"), "42");
        assert_eq!(
            self.old.on_primary(DB, "SELECT count(*) FROM pg_replication_slots WHERE plugin <> ''"),
            "0"
        );

        // The new standby gets reads, although it is far behind the last WAL position of the old cluster.
        let read = "SELECT current_setting('port'), count(*) FROM orders";
        wait::until_equal(self.new.nodes[1].port.to_string(), || {
            Client::connect(&self.balancer.target(DB)).query_value(read)
        });
        // The standby must also keep its reads. If its delay were measured against the WAL of the old cluster, it would grow
        // beyond `delay_threshold_by_time`.
        let mut admin = Client::connect(&self.balancer.target(DB));
        wait::until_equal("0.000000 second".to_owned(), || {
            admin.query("SHOW POOL_NODES").column("replication_delay").remove(1)
        });
        report
    }
}

#[test]
fn major_upgrade_loses_no_write_and_fails_no_client() {
    let upgrade = Upgrade::copy_rows("600");
    // The lock keeps the subscription from applying the last commits, so step 5 has to wait for them.
    let mut lock = Client::connect(&upgrade.new.target(0, DB));
    lock.query("BEGIN; LOCK counter").succeeded();
    upgrade.wait_for_orders();
    upgrade.follow(&["4."]);
    thread::scope(|scope| {
        let step = scope.spawn(|| upgrade.follow(&["5."]));
        wait::until_true("two checks of the slot", || {
            assert!(!step.is_finished(), "step 5 has not waited");
            upgrade.old.primary().log.text().matches("confirmed_flush_lsn >=").count() >= 2
        });
        lock.query("ROLLBACK").succeeded();
    });
    upgrade.follow(&["6.", "7.", "8."]);
    let report = upgrade.finish();
    assert!(report.errors.is_empty() && report.disconnects.is_empty(), "{report:?}");
}

#[test]
fn major_upgrade_loses_no_write_if_the_pause_ends_early() {
    let upgrade = Upgrade::copy_rows("1");
    upgrade.follow(&["4."]);
    let orders = upgrade.old.on_primary(DB, "TABLE counter");
    upgrade.balancer.wait_log("the pause has ended after 1 s (max_pause_duration)");
    let write = "UPDATE counter SET orders = orders";
    let mut superuser = Client::connect(&upgrade.balancer.target(DB));
    assert_eq!(superuser.query(write).error_code(), "25006");
    let refusal = Client::try_connect(&upgrade.old.target(0, DB).with_user("alice"), &[]).err().unwrap();
    assert_eq!(refusal.code, "53300");

    // Step 5 notices DDL, which logical replication has not copied.
    let run_ddl = |ddl: &str| upgrade.old.on_primary(DB, &format!("BEGIN READ WRITE; {ddl}; COMMIT"));
    run_ddl("CREATE INDEX late ON orders (ticket)");
    let check = upgrade.run("5.");
    assert!(!check.ok && check.out.contains("CREATE INDEX late"), "{}{}", check.out, check.err);
    run_ddl("DROP INDEX late");

    upgrade.follow(&["5.", "6."]);
    assert_eq!(upgrade.old.on_primary(DB, "TABLE counter"), orders);
    let switch = upgrade.run("7.");
    assert!(switch.out.contains("nothing is paused"), "{}{}", switch.out, switch.err);
    upgrade.follow(&["8."]);
    upgrade.wait_for_orders();
    // A session that began on the read-only primary does not stay read-only.
    superuser.query(write).succeeded();
    upgrade.finish();
}

#[test]
fn major_upgrade_can_be_given_up_during_the_pause() {
    let upgrade = Upgrade::copy_rows("600");
    upgrade.follow(&["4.", "Giving up"]);
    upgrade.wait_for_orders();
    Client::connect(&upgrade.balancer.target(DB)).query("UPDATE counter SET orders = orders").succeeded();
    let report = upgrade.load.finish();
    assert!(report.errors.is_empty() && report.disconnects.is_empty(), "{report:?}");
    assert_eq!(upgrade.old.on_primary(DB, "TABLE counter"), report.completed_rounds.to_string());
}

#[test]
fn major_upgrade_with_a_database_pause_holds_new_clients() {
    let upgrade = Upgrade::copy_rows("600");
    let mut console = Client::connect(&upgrade.balancer.target("pgbouncer"));
    console.run(&["PAUSE shop"]);
    upgrade.follow(&["4."]);
    let target = upgrade.balancer.target(DB).with_user("bob");
    let late = thread::spawn(move || {
        Client::connect(&target).query_value("SELECT txid_current() * 0 + inet_server_port()")
    });
    upgrade.follow(&["5.", "6.", "7."]);
    console.run(&["RESUME shop"]);
    assert_eq!(late.join().unwrap(), upgrade.new.primary().port.to_string());
    upgrade.follow(&["8."]);
    let report = upgrade.finish();
    assert!(report.errors.is_empty() && report.disconnects.is_empty(), "{report:?}");
}
