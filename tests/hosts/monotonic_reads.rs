//! Reads of a session never go back in time. All writes bypass pgbalancer, so `read_after_write` cannot help.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::cases::read_after_write::delayed;
use crate::harness::balancer::Conf;
use crate::harness::replay::Replay;
use crate::harness::{Balancer, Client, Cluster, wait};

const READ: &str = "SELECT current_setting('port') || ' ' || n FROM written";
const WRITE: &str = "UPDATE written SET n = n + 1";
const READERS: usize = 24;
const READS: usize = 200;

/// Returns the node and the value in a result of `READ`.
fn parse(cluster: &Cluster, row: &str) -> (usize, u64) {
    let (port, n) = row.split_once(' ').unwrap();
    (cluster.node_of_port(port), n.parse().unwrap())
}

/// Reads in one of four ways. The last one can run in batches, but does not tell its node.
fn read(cluster: &Cluster, client: &mut Client, way: usize) -> (Option<usize>, u64) {
    let row = match way % 4 {
        0 => client.query_value(READ),
        1 => client.extended(READ, &[]).value().unwrap(),
        2 => {
            client.query("BEGIN").succeeded();
            let row = client.query_value(READ);
            client.query("COMMIT").succeeded();
            row
        }
        _ => return (None, client.query_value("SELECT n FROM written").parse().unwrap()),
    };
    let (node, n) = parse(cluster, &row);
    (Some(node), n)
}

/// Returns the number of reads that went back, and the percentage of reads on standbys.
fn read_during_writes(cluster: &Cluster, conf: Conf) -> (usize, usize) {
    let balancer = Balancer::start(conf.with_weighted_reads());
    let target = balancer.target("postgres");
    // A standby gets reads once it has all that was committed before the start. A session that begins on the primary stays there.
    for standby in [1, 2] {
        wait::until_equal(Some(standby), || read(cluster, &mut Client::connect(&target), 0).0);
    }
    let is_over = AtomicBool::new(false);
    let sessions: Vec<Vec<_>> = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut writer = Client::connect(&cluster.target(0, "postgres"));
            while !is_over.load(Ordering::Relaxed) {
                writer.query(WRITE).succeeded();
                writer.query("SELECT pg_sleep(0.005)").succeeded();
            }
        });
        let session = |first: usize| {
            let mut client = Client::connect(&target);
            scope.spawn(move || (0..READS).map(|at| read(cluster, &mut client, first + at / 10)).collect())
        };
        let readers: Vec<_> = (0..READERS).map(session).collect();
        let results: Vec<_> = readers.into_iter().map(|reader| reader.join()).collect();
        is_over.store(true, Ordering::Relaxed);
        results.into_iter().map(Result::unwrap).collect()
    });
    let backward =
        sessions.iter().flat_map(|reads| reads.windows(2)).filter(|two| two[1].1 < two[0].1).count();
    let nodes: Vec<usize> = sessions.iter().flatten().filter_map(|(node, _)| *node).collect();
    let share = nodes.iter().filter(|node| **node != 0).count() * 100 / nodes.len();
    eprintln!("{backward} of {} reads went back; standbys served {share}%", READERS * READS);
    (backward, share)
}

/// The sample file of the project has no profile, and turns adaptive balancing on with this line.
#[test]
fn adaptive_balancing_alone_keeps_reads_in_order() {
    let cluster = delayed(["0", "0"]);
    let balancer = Balancer::start(Conf::drop_in(&cluster).without_node(2).set("ai_load_balancing", "on"));
    let [mut client, mut writer] = [(); 2].map(|()| Client::connect(&balancer.target("postgres")));
    wait::until_true("a read on the standby", || read(&cluster, &mut client, 0).0 == Some(1));
    Replay::of(&cluster).pause();
    cluster.on_primary("postgres", WRITE);
    assert_eq!(client.query_value("/*NO LOAD BALANCE*/ SELECT n FROM written"), "1");
    (0..READS).for_each(|way| assert_eq!(read(&cluster, &mut client, way).1, 1));
    writer.run(&[WRITE]);
    for way in 0..20 {
        assert_eq!(read(&cluster, &mut Client::connect(&balancer.target("postgres")), way).1, 2);
    }
}

#[test]
fn standby_is_used_only_with_all_that_was_read() {
    let cluster = delayed(["0", "0"]);
    let conf = Conf::of(&cluster).weights([0, 1, 0]).set("delay_threshold_by_time", "0");
    let balancer = Balancer::start(conf.set("failover_on_backend_error", "off"));
    let mut client = Client::connect(&balancer.target("postgres"));
    let on_primary =
        ["SELECT n FROM written FOR SHARE", "UPDATE quiet SET n = (SELECT n FROM written) RETURNING n"];
    wait::until_equal((Some(1), 0), || read(&cluster, &mut client, 0));
    for (n, statement) in (1..).zip(on_primary) {
        cluster.on_node(1, "postgres", "SELECT pg_wal_replay_pause()");
        cluster.on_primary("postgres", WRITE);
        assert_eq!(client.query_value(statement), n.to_string());
        (0..4).for_each(|way| assert_eq!(read(&cluster, &mut client, way).1, n));
        cluster.on_node(1, "postgres", "SELECT pg_wal_replay_resume()");
        wait::until_equal((Some(1), n), || read(&cluster, &mut client, 0));
    }
    // After a crash, the node of the last read has less than before.
    cluster.on_node(1, "postgres", "ALTER SYSTEM SET recovery_min_apply_delay = '1h'");
    client.query("PGPOOL SET read_after_write = off").succeeded();
    cluster.nodes[1].kill();
    cluster.nodes[1].start();
    assert_eq!(read(&cluster, &mut client, 0).1, 2);
}

#[test]
fn reads_continue_and_never_go_back_in_a_failover() {
    let cluster = delayed(["0", "0"]);
    let conf = Conf::of(&cluster).weights([0, 1, 1]).with_weighted_reads().set("health_check_period", "1");
    let balancer = Balancer::start(conf.set("health_check_user", "'postgres'"));
    let mut client = Client::connect(&balancer.target("postgres"));
    wait::until_equal((Some(2), 0), || read(&cluster, &mut client, 0));
    cluster.on_node(2, "postgres", "SELECT pg_wal_replay_pause()");
    cluster.on_primary("postgres", WRITE);
    wait::until_equal((Some(1), 1), || read(&cluster, &mut client, 0));
    cluster.nodes[0].kill();
    wait::until_true("the failover", || balancer.log_contains("Starting degeneration"));
    // A transaction would wait for the new primary.
    (0..20).for_each(|way| assert_eq!(read(&cluster, &mut client, way % 2).1, 1));
    cluster.on_node(1, "postgres", "SELECT pg_promote()");
    Client::connect(&balancer.target("postgres")).query("UPDATE quiet SET n = 1").succeeded();
    (0..20).for_each(|way| assert_eq!(read(&cluster, &mut client, way).1, 1));
}

/// Each block of keys prefers its own node, and the session reads the blocks in turn without a pause.
#[test]
fn busy_session_follows_the_placement_and_never_goes_back() {
    let cluster = delayed(["0", "0"]);
    cluster.prepare(
        "postgres",
        "CREATE TABLE accounts (id int PRIMARY KEY, n int, filler char(84));
         INSERT INTO accounts SELECT g, 0, '' FROM generate_series(1, 30000) g; ANALYZE accounts",
    );
    let conf = Conf::of(&cluster).set("ai_cache_placement", "always").set("delay_threshold_by_time", "0");
    let balancer = Balancer::start(conf);
    let mut client = Client::connect(&balancer.target("postgres"));
    let mut newest = 0;
    let mut read_blocks = || -> Vec<(usize, u64)> {
        let read = |block: usize| {
            let text = format!("{} WHERE id = {}", READ.replace("written", "accounts"), block * 1024);
            let (node, n) = parse(&cluster, &client.query_value(&text));
            assert!(n >= newest, "node {node} has returned {n} after {newest}");
            newest = n;
            (node, n)
        };
        (1..29).map(read).collect()
    };
    for (paused, written) in [(1, 1), (2, 2)] {
        wait::until_true("frequent moves to the standby", || {
            read_blocks().array_windows().filter(|[from, to]| from.0 != paused && to.0 == paused).count() >= 4
        });
        cluster.on_node(paused, "postgres", "SELECT pg_wal_replay_pause()");
        cluster.on_primary("postgres", "UPDATE accounts SET n = n + 1 WHERE id % 1024 = 0");
        wait::until_true("the write to be read", || read_blocks().iter().all(|(_, n)| *n == written));
        cluster.on_node(paused, "postgres", "SELECT pg_wal_replay_resume()");
    }
}

mod long {
    use super::*;

    #[test]
    fn reads_never_go_back_and_stay_on_standbys() {
        let cluster = delayed(["50ms", "700ms"]);
        // The second mode opens the fast path.
        for mode in ["global", "session"] {
            cluster.catch_up();
            let (backward, share) = read_during_writes(
                &cluster,
                Conf::of(&cluster).set("read_after_write", mode).with_balanced_transactions(),
            );
            assert!(backward == 0 && share >= 20, "{mode}: {backward} went back, {share}% on standbys");
        }
        cluster.catch_up();
        assert!(read_during_writes(&cluster, Conf::of(&cluster).set("monotonic_reads", "off")).0 > 0);
    }
}
