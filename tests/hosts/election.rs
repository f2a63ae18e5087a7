//! Whether a standby is promoted, and which one, on clusters that are not ideal.

use super::safe_failover::Trial;
use crate::harness::hardened;

#[test]
fn hardened_cluster_survives_a_crash() {
    let trial = Trial::hardened(None, |conf| conf);
    let workload = trial.start_workload();
    hardened::recycle_wal(&trial.site.cluster, 0, &[1, 2]);
    trial.site.cluster.nodes[0].kill();
    trial.finish(workload).assert_sound();
}
