//! The failures of nodes that interrupt some of the sequences, and the repair after them.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::cases::random_sessions::{Failure, Random, Step};
use crate::harness::rest::post;
use crate::harness::{Balancer, Client, Cluster, process, wait};

/// Each kind of failure occurs in one of this number of sequences.
pub(super) const SEQUENCES_PER_CRASH: u64 = 1000;
const SEQUENCES_PER_PROMOTION: u64 = 251;
const SEQUENCES_PER_DETACH: usize = 40;
const SEQUENCES_PER_RENUMBERING: usize = 40;

/// Number of promotions that have been repaired. Each test is a process of its own.
static PROMOTIONS: AtomicU64 = AtomicU64::new(0);

fn is_crash(seed: u64) -> bool {
    seed % SEQUENCES_PER_CRASH == SEQUENCES_PER_CRASH / 2
}

fn is_promotion(seed: u64) -> bool {
    seed % SEQUENCES_PER_PROMOTION == SEQUENCES_PER_PROMOTION / 2
}

/// True if the failure of this sequence affects all others that would run at the same time.
pub(super) fn stops_a_server(seed: u64) -> bool {
    is_crash(seed) || is_promotion(seed)
}

/// Returns the failure of a sequence, if it has one.
pub(super) fn draw(random: &mut Random, seed: u64) -> Option<Failure> {
    if is_crash(seed) {
        Some(Failure::Crash(random.below(2)))
    } else if is_promotion(seed) {
        Some(Failure::Promotion)
    } else if random.below(SEQUENCES_PER_DETACH) == 0 {
        Some(Failure::Detach)
    } else {
        (random.below(SEQUENCES_PER_RENUMBERING) == 0).then_some(Failure::Renumbering)
    }
}

/// Returns a transaction that meets the failure with an old snapshot and an open cursor, which random steps would rarely do.
pub(super) fn within_snapshot(failure: Failure) -> Vec<Step> {
    let simple = |sql: &str| Step::Simple(sql.to_owned());
    vec![
        simple("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"),
        simple("SELECT * FROM t ORDER BY id"),
        simple("DECLARE c CURSOR FOR SELECT v FROM t ORDER BY id"),
        Step::Elsewhere("UPDATE t SET v = 'elsewhere' WHERE id = 1"),
        Step::Failure(failure),
        simple("SELECT * FROM t ORDER BY id"),
        simple("FETCH c"),
    ]
}

/// Lets the failure happen.
pub(super) fn cause(failure: Failure, balancer: &Balancer, cluster: &Cluster) {
    match failure {
        Failure::Detach => {
            // The node may still be detached after a crash in the sequence of another configuration.
            let response = post(balancer, "/api/v1/nodes/1/detach", "");
            assert!(matches!(response.status, 200 | 409), "{response:?}");
        }
        Failure::Crash(node) => {
            cluster.nodes[node].kill();
            cluster.nodes[node].start();
        }
        Failure::Promotion => {
            cluster.nodes[0].hand_over_to(&cluster.nodes[1]);
            wait_primary(balancer, 1);
        }
        Failure::Renumbering => {
            swap_ports(balancer);
            wait_primary(balancer, 1);
        }
    }
}

/// Makes node 0 the primary again, and attaches both nodes.
pub(super) fn repair(failure: Failure, balancer: &Balancer, cluster: &Cluster) {
    match failure {
        Failure::Promotion => {
            cluster.wait_streaming(1, 1);
            wait_attached(balancer, 0);
            cluster.nodes[1].hand_over_to(&cluster.nodes[0]);
            cluster.wait_streaming(0, 1);
            PROMOTIONS.fetch_add(1, Ordering::Relaxed);
        }
        Failure::Renumbering => swap_ports(balancer),
        Failure::Detach | Failure::Crash(_) => {}
    }
    wait_usual_roles(balancer);
}

/// If the sequence of another pgbalancer has promoted a server since the `known` number of promotions, waits until this one has
/// followed the repair, and returns true. A session that logs in before that would get the defaults of the standby.
pub(super) fn follow_promotions(balancer: &Balancer, known: &mut u64) -> bool {
    let count = PROMOTIONS.load(Ordering::Relaxed);
    let is_behind = std::mem::replace(known, count) != count;
    if is_behind {
        wait_usual_roles(balancer);
    }
    is_behind
}

fn wait_usual_roles(balancer: &Balancer) {
    wait_primary(balancer, 0);
    wait_attached(balancer, 1);
    balancer.wait_roles();
}

fn swap_ports(balancer: &Balancer) {
    let text = std::fs::read_to_string(balancer.conf_path()).unwrap();
    let swapped = text
        .replace("backend_port0", "\0")
        .replace("backend_port1", "backend_port0")
        .replace('\0', "backend_port1");
    process::write(&balancer.conf_path(), swapped);
    post(balancer, "/api/v1/control/reload", "").success_json();
}

fn column(balancer: &Balancer, name: &str) -> Vec<String> {
    // Logins are refused for a moment if both nodes are down.
    let log_in = || Client::try_connect(&balancer.target("postgres"), &[]).ok();
    wait::until("a login", wait::LIMIT, log_in).query("SHOW POOL_NODES").succeeded().column(name)
}

fn wait_primary(balancer: &Balancer, node: usize) {
    wait::until_true("the primary", || column(balancer, "role")[node] == "primary");
}

fn wait_attached(balancer: &Balancer, standby: usize) {
    wait::until_true("the nodes to be attached", || {
        let status = column(balancer, "status");
        if status[standby] == "down" {
            post(balancer, &format!("/api/v1/nodes/{standby}/attach"), "");
        }
        status.iter().all(|status| status != "down")
    });
}
