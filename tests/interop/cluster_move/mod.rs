//! `bctl cluster move` from Debian's PostgreSQL to version 18.

mod checks;
mod prepare;

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::harness::balancer::Conf;
use crate::harness::history::{LEDGER, Workload};
use crate::harness::instances::{Instances, System};
use crate::harness::tools::{CommandOutput, own_tool};
use crate::harness::{Balancer, Client, Cluster, rest, wait};

const DB: &str = "postgres";
const WRITE: &str = "INSERT INTO ledger VALUES (99, 0) RETURNING inet_server_port()";

/// Objects that the catalogs of both versions describe differently.
const SCHEMA: &str = "ALTER TABLE ledger ADD id bigserial, REPLICA IDENTITY FULL; GRANT ALL ON ledger TO alice;
    CREATE VIEW rounds AS SELECT round FROM ledger; CREATE SEQUENCE \"it's\" INCREMENT -1;
    CREATE TABLE parts (n int PRIMARY KEY CHECK (n > 0)) PARTITION BY LIST (n); CREATE TABLE part PARTITION OF parts DEFAULT;
    DROP ROLE scram_user, password_user";

struct Pair {
    old: Cluster,
    new: Cluster,
}

impl Pair {
    /// Starts both clusters with these numbers of standbys.
    fn start(old: usize, new: usize) -> Pair {
        let (old, new) =
            (Cluster::private_with_standbys(None, old), Cluster::private_with_standbys(Some(18), new));
        let pair = Pair { old, new };
        pair.on_both(DB, &format!("{LEDGER}; {SCHEMA}"));
        pair.subscribe(true);
        pair
    }

    fn allow_subscriptions(&self) {
        let Pair { old, new } = self;
        old.on_primary(DB, "ALTER SYSTEM SET wal_level = logical");
        for (cluster, node) in
            [old, new].into_iter().flat_map(|it| it.nodes.iter().map(move |node| (it, node.id)))
        {
            cluster.on_node(node, DB, "ALTER SYSTEM SET wal_retrieve_retry_interval = 100");
            cluster.on_node(node, DB, "SELECT pg_reload_conf()");
        }
        old.primary().stop();
        old.primary().start();
    }

    fn subscribe(&self, copies: bool) {
        let Pair { old, new } = self;
        self.allow_subscriptions();
        // The positions of the old cluster are far ahead.
        old.on_primary(
            DB,
            "SELECT pg_logical_emit_message(false, '', ''), pg_switch_wal() FROM generate_series(1, 3)",
        );
        old.prepare(DB, "CREATE PUBLICATION move FOR TABLE ledger, parts WITH (publish_via_partition_root)");
        let source = format!("host=127.0.0.1 port={} user=postgres", old.primary().port);
        new.on_primary(
            DB,
            &format!(
                "CREATE SUBSCRIPTION move CONNECTION '{source}' PUBLICATION move WITH (copy_data = {copies})"
            ),
        );
        wait::until_true("the copy", || {
            new.on_primary(DB, "SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel") == "t"
        });
    }

    fn on_both(&self, database: &str, sql: &str) {
        [&self.old, &self.new].iter().for_each(|cluster| cluster.prepare(database, sql));
    }

    fn target(&self) -> String {
        let nodes: Vec<_> =
            self.new.nodes.iter().map(|node| format!("{}:{}", node.host, node.port)).collect();
        format!("'{}'", nodes.join(", "))
    }

    fn conf(&self) -> Conf {
        Conf::of(&self.old).set("rest_api_enabled", "on").set("cluster_move_target", &self.target())
    }

    /// Starts a move that waits for a direct transaction, with the old cluster read-only.
    fn stop_before_switch(&self, balancer: &Balancer) -> (Child, Client) {
        let writer = begin(&self.old, "SELECT");
        let command = bctl(balancer, "move --timeout 60");
        wait::until_true("the read-only mode", || {
            self.old.on_primary(DB, "SHOW transaction_read_only") == "on"
        });
        (command, writer)
    }

    /// Starts a move that has stored its switch, and has told no member of that.
    fn stop_after_switch(&self, balancer: &Balancer) -> (Child, Client) {
        let (lock, mut at) = (begin(&self.new, "COMMENT ON SUBSCRIPTION move IS ''"), balancer.log().len());
        let command = bctl(balancer, "move --timeout 60");
        balancer.wait_log_after(&mut at, "Switching the nodes");
        (command, lock)
    }

    /// Moves under the load of 32 writers or more, and returns the longest time without writes.
    fn move_under_load(&self, members: &[Balancer]) -> Duration {
        let targets: Vec<_> = members.iter().map(|member| member.target(DB)).collect();
        let load = Workload::start(&targets, 32_usize.div_ceil(members.len()), self.new.targets());
        let output = finish(bctl(&members[0], "move --timeout 60")).succeeded().out;
        assert!(!output.contains("could not") && !output.contains("not all members"), "{output}");
        (0..3).for_each(|_| load.wait_writes());
        let verdict = load.finish(0);
        verdict.assert_sound();
        verdict.assert_only_open_transactions_failed(0);
        assert_eq!(self.new.on_primary(DB, "SELECT count(*) - count(DISTINCT id) FROM ledger"), "0");
        assert_eq!(Client::connect(&self.old.target(0, DB)).query(WRITE).error_code(), "25006");
        verdict.without_writes
    }
}

fn begin(cluster: &Cluster, sql: &str) -> Client {
    let mut client = Client::connect(&cluster.target(0, DB));
    client.query(&format!("BEGIN; {sql}")).succeeded();
    client
}

/// Puts rules before those of a server, and waits until it has read them.
fn set_hba(cluster: &Cluster, node: usize, rules: &str) {
    let path = cluster.nodes[node].data().join("pg_hba.conf");
    std::fs::write(&path, format!("{rules}\n{}", std::fs::read_to_string(&path).unwrap())).unwrap();
    let before = cluster.on_node(node, DB, "SELECT now(), pg_reload_conf()");
    wait::until_true("the reload", || {
        cluster.on_node(node, DB, &format!("SELECT pg_conf_load_time() > '{before}'")) == "t"
    });
}

fn start(conf: Conf) -> Balancer {
    let balancer = Balancer::start(conf);
    balancer.wait_roles();
    balancer
}

fn bctl(balancer: &Balancer, line: &str) -> Child {
    let mut command = Command::new(own_tool("bctl"));
    command.args(["--yes", "-p", &balancer.rest_port().to_string(), "cluster"]).args(line.split(' '));
    command.env("HOME", balancer.dir.path()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn finish(command: Child) -> CommandOutput {
    command.wait_with_output().unwrap().into()
}

#[track_caller]
fn assert_fails(command: Child, texts: &[&str]) {
    let output = finish(command);
    assert!(!output.ok && texts.iter().all(|text| output.out.contains(text)), "{}{}", output.out, output.err);
}

#[track_caller]
fn assert_writes_to(balancer: &Balancer, cluster: &Cluster) {
    assert_eq!(Client::connect(&balancer.target(DB)).query_value(WRITE), cluster.primary().port.to_string());
}

#[test]
fn move_under_load_keeps_commits_and_sessions() {
    let pair = Pair::start(1, 2);
    pair.on_both(DB, "CREATE DATABASE typed");
    pair.on_both("typed", "CREATE TYPE mood AS ENUM ('good')");
    pair.old.prepare("typed", "DROP TYPE mood; SELECT lo_unlink(lo_create(0)) FROM generate_series(1, 99); CREATE TYPE mood AS ENUM ('good')");
    let conf = pair
        .conf()
        .set("database_name0", "'*'")
        .set("database_name1", "alias")
        .set("database_dbname1", "typed");
    let balancer = start(conf.set("memory_cache_enabled", "on").with_weighted_reads());
    let [mut kept, mut row_typed, mut pinned, mut typed] =
        [DB, DB, DB, "alias"].map(|it| Client::connect(&balancer.target(it)));
    kept.query("SET work_mem = '7MB'; SELECT setval('\"it''s\"', -7, false)").succeeded();
    kept.parse("s", "SELECT current_setting('work_mem') || nextval($1)")
        .describe('S', "s")
        .sync()
        .send()
        .read_until_ready()
        .succeeded();
    row_typed.parse("s", "SELECT $1::ledger").describe('S', "s").sync().send().read_until_ready().succeeded();
    pinned.query("CREATE TEMP TABLE own ()").succeeded();
    let check = finish(bctl(&balancer, "move --check --timeout 60")).succeeded().out;
    assert!(check.contains("database typed: types have other OIDs"), "{check}");
    pair.move_under_load(std::slice::from_ref(&balancer));
    let reply = kept.bind("", "s", &["\"it's\""]).execute("", 0).sync().send().read_until_ready();
    assert_eq!(reply.succeeded().value().unwrap(), "7MB-7");
    for (client, text) in
        [(&mut typed, "has moved"), (&mut row_typed, "has moved"), (&mut pinned, "temporary tables")]
    {
        let error = client.read_until('E').error().unwrap();
        assert!(error.code == "57P01" && error.message.contains(text), "{error:?}");
    }
    assert_eq!(Client::connect(&balancer.target("typed")).query_value("SELECT 'good'::mood"), "good");
    // No standby would ever reach a position of the old cluster.
    for standby in pair.new.standbys() {
        let read = "SELECT current_setting('port'), count(*) FROM ledger";
        wait::until_equal(standby.port.to_string(), || {
            Client::connect(&balancer.target(DB)).query_value(read)
        });
    }
}

#[test]
fn check_names_all_that_would_be_lost() {
    let pair = Pair::start(0, 0);
    let balancer = start(pair.conf());
    let add = |definition: &str| format!("ALTER TABLE ledger ADD CONSTRAINT dumped {definition}");
    pair.old.on_primary(DB, &add("CHECK (client BETWEEN 0 AND 99 AND round::varchar IN ('0', '1'))"));
    let dump = "SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conname = 'dumped'";
    pair.new.on_primary(DB, &add(&pair.old.on_primary(DB, dump)));
    finish(bctl(&balancer, "move --check")).succeeded();
    pair.on_both(DB, "CREATE DATABASE unsubscribed");
    pair.on_both("unsubscribed", "CREATE TABLE t ()");
    pair.on_both(
        DB,
        "CREATE TABLE private (); CREATE UNLOGGED TABLE fast (); CREATE MATERIALIZED VIEW sums AS SELECT 1",
    );
    pair.old.on_primary(DB, "CREATE DATABASE absent");
    pair.old.on_primary(
        DB,
        "ALTER TABLE ledger REPLICA IDENTITY DEFAULT, ALTER round SET DEFAULT 1; CREATE INDEX extra ON ledger (id);
         CREATE ROLE carol; ALTER ROLE md5_user PASSWORD 'x'; SELECT lo_create(0);
         ALTER PUBLICATION move SET TABLE ledger, parts WHERE (n > 1)",
    );
    let kinds = "databases,tables,identities,schema,roles,large-objects,unlogged";
    let findings = [
        "absent is missing",
        "unsubscribed: there is no enabled subscription",
        "public.private is not completely published",
        "public.part is not completely published",
        "public.ledger has no replica identity",
        "relation public.ledger differs",
        "index public.extra is missing",
        "role carol is missing",
        "password of md5_user differs",
        "large objects",
        "unlogged table public.fast",
        "materialized views: postgres.public.sums",
        kinds,
    ];
    assert_fails(bctl(&balancer, "move --check"), &findings);
    assert_fails(bctl(&balancer, "move --accept databases"), &["--accept tables,"]);
    finish(bctl(&balancer, &format!("move --check --accept {kinds}"))).succeeded();
    let lock = begin(&pair.new, "LOCK ledger IN SHARE MODE");
    assert_writes_to(&balancer, &pair.old);
    assert_fails(
        bctl(&balancer, &format!("move --timeout 1 --accept {kinds}")),
        &["move in database postgres, which lags"],
    );
    drop(lock);
    // The way back needs a pause that outlasts the move.
    rest::post(&balancer, "/api/v1/control/pause", "").success_json();
    finish(bctl(&balancer, &format!("move --timeout 60 --accept {kinds}"))).succeeded();
    rest::post(&balancer, "/api/v1/control/resume", "").success_json();
    assert_writes_to(&balancer, &pair.new);
}

#[test]
fn interrupted_move_is_undone_or_finished() {
    let pair = Pair::start(0, 0);
    let mut balancer = start(pair.conf());
    let (command, writer) = pair.stop_before_switch(&balancer);
    kill(Pid::from_raw(command.id().cast_signed()), Signal::SIGINT).unwrap();
    assert_fails(command, &["interrupted", "was undone"]);
    assert_writes_to(&balancer, &pair.old);
    drop(writer);

    let (command, mut writer) = pair.stop_before_switch(&balancer);
    writer.query("CREATE TABLE late (); COMMIT").succeeded();
    assert_fails(command, &["have changed since the comparison", "was undone"]);
    writer.query("DROP TABLE late").succeeded();

    // The subscription cannot apply the last commit.
    let (command, mut writer) = pair.stop_before_switch(&balancer);
    let lock = begin(&pair.new, "LOCK ledger IN SHARE MODE");
    writer.query(&format!("{WRITE}; COMMIT")).succeeded();
    wait::until_true("the subscription", || {
        pair.new.on_primary(DB, "SELECT bool_and(granted) FROM pg_locks") == "f"
    });
    balancer.kill();
    assert_fails(command, &[]);
    drop(lock);
    balancer.start_again(&[]);
    assert_writes_to(&balancer, &pair.old);
    assert_fails(bctl(&balancer, "status"), &["was undone"]);

    let (command, lock) = pair.stop_after_switch(&balancer);
    balancer.kill();
    drop((finish(command), lock));
    balancer.start_again(&[]);
    assert_writes_to(&balancer, &pair.new);
    finish(bctl(&balancer, "status")).succeeded();
    assert_eq!(pair.new.on_primary(DB, "SELECT array_agg(id ORDER BY id) FROM ledger"), "{1,2,3,4}");
    assert_eq!(pair.new.on_primary(DB, "SELECT subenabled FROM pg_subscription"), "f");
    balancer.stop();
    balancer.start_again(&[]);
    assert_writes_to(&balancer, &pair.new);
}

/// Only strict reads see the writes through other members.
fn start_members(pair: &Pair, system: System) -> Instances {
    Instances::start(system, &pair.conf().set("failover_by_sql", "on").set("read_after_write", "strict"))
}

#[test]
fn all_members_follow_a_move_under_load() {
    let pair = Pair::start(1, 1);
    let members = start_members(&pair, System::Etcd);
    // Only the last member knows this client.
    let _client = Client::connect(&members.all[2].target(DB).with_user("alice"));
    set_hba(&pair.new, 0, "host all alice all reject");
    assert_fails(bctl(&members.all[0], "move --timeout 60"), &["logins: user alice"]);
    set_hba(&pair.new, 0, "host all alice all trust");
    pair.move_under_load(&members.all);
}

mod long {
    use super::*;

    #[test]
    fn writes_wait_less_than_two_seconds() {
        for system in [None, Some(System::Etcd), Some(System::Watchdog)] {
            let pair = Pair::start(2, 2);
            let wait = match system {
                None => pair.move_under_load(&[start(pair.conf())]),
                Some(system) => pair.move_under_load(&start_members(&pair, system).all),
            };
            assert!(wait < Duration::from_secs(2), "{system:?}: {wait:?}");
        }
    }

    #[test]
    fn members_end_the_move_of_a_crashed_one() {
        let pair = Pair::start(1, 1);
        let mut members = start_members(&pair, System::Etcd);
        for (has_switched, cluster) in [(false, &pair.old), (true, &pair.new)] {
            let owner = (members.leader() + 1) % 3;
            let stop = if has_switched { Pair::stop_after_switch } else { Pair::stop_before_switch };
            let (command, lock) = stop(&pair, &members.all[owner]);
            members.all[owner].kill();
            drop((finish(command), lock));
            (1..3).for_each(|other| assert_writes_to(&members.all[(owner + other) % 3], cluster));
            // As in a new container.
            std::fs::remove_file(members.all[owner].dir.path().join("pgbalancer_move.json")).unwrap();
            members.all[owner].start_again(&[]);
            assert_writes_to(&members.all[owner], cluster);
        }
    }

    #[test]
    fn session_mode_moves_there_and_back() {
        let pair = Pair::start(1, 0);
        let mut balancer = start(pair.conf().set("pool_mode", "session").set("default_pool_size", "0"));
        let mut open = Client::connect(&balancer.target(DB));
        open.query(&format!("BEGIN; {WRITE}")).succeeded();
        assert_fails(bctl(&balancer, "move --timeout 2"), &["the transactions of clients", "was undone"]);
        open.query("ROLLBACK").succeeded();
        pair.move_under_load(std::slice::from_ref(&balancer));
        let pair = Pair { old: pair.new, new: pair.old };
        pair.new.on_primary(DB, "ALTER SYSTEM RESET default_transaction_read_only");
        pair.subscribe(false);
        // The history checker has created it.
        let mark = pair.old.on_primary(DB, "SELECT nspname FROM pg_namespace WHERE nspname ~ '^mark'");
        pair.old.on_primary(DB, &format!("DROP SCHEMA {mark}"));
        pair.on_both(DB, "TRUNCATE ledger");
        balancer.rewrite(|conf| conf.set("cluster_move_target", &pair.target()));
        balancer.reload();
        pair.move_under_load(std::slice::from_ref(&balancer));
        balancer.stop();
        balancer.start_again(&[]);
        assert_writes_to(&balancer, &pair.new);
    }
}
