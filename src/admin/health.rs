//! Report on the counters of the health checks.

use super::nodes::{self, status_text};
use super::{Context, time_text};
use base::report::{report, timestamp};
use state::shm::NodeStatus;

report! {
    /// Health check statistics of a node since the start.
    #[derive(Debug, Default)]
    pub struct HealthReport {
        /// Node number.
        node_id: usize => bctl(1, "ID").column("Node", 0),
        /// Host name.
        hostname: String => bctl(2, "Host").detail(),
        /// Port.
        port: u16 => bctl(3, "Port").detail(),
        /// Status in pgbalancer.
        #[serde(serialize_with = "nodes::serialize_status")]
        #[schemars(with = "String")]
        status: NodeStatus => bctl(4, "Status"),
        /// Role in pgbalancer.
        role: &'static str => bctl(5, "Role").detail(),
        /// Last change of status or role (unix seconds).
        last_status_change: Option<u64> => bctl(6, "Last Status Change").time().detail(),
        /// Number of checks.
        total_count: u64 => bctl(7, "Checks"),
        /// Successful checks.
        success_count: u64 => bctl(8, "Good"),
        /// Failed checks.
        fail_count: u64 => bctl(9, "Failed"),
        /// Checks skipped because the node was down.
        skip_count: u64 => bctl(10, "Skipped").minor(),
        /// Number of retries.
        retry_count: u64 => bctl(11, "Retries"),
        /// Average number of retries per check.
        average_retry_count: f64 => bctl(12, "Average Retries").detail(),
        /// Maximum number of retries of one check.
        max_retry_count: u64 => bctl(13, "Most Retries").detail(),
        /// Longest check in milliseconds.
        max_duration: u64 => bctl(14, "Longest (ms)").detail(),
        /// Shortest check in milliseconds.
        min_duration: u64 => bctl(15, "Shortest (ms)").detail(),
        /// Average duration in milliseconds.
        average_duration: f64 => bctl(16, "Average (ms)").detail(),
        /// Last check (unix seconds).
        last_health_check: Option<u64> => bctl(17, "Last").minor().time(),
        /// Last successful check (unix seconds).
        last_successful_health_check: Option<u64> => bctl(18, "Last Good").time().detail(),
        /// Last skipped check (unix seconds).
        last_skip_health_check: Option<u64> => bctl(19, "Last Skipped").time().detail(),
        /// Last failed check (unix seconds).
        last_failed_health_check: Option<u64> => bctl(20, "Last Failed").time(),
    }
}

/// Returns all configured backends, ordered by number.
pub fn health(context: &Context<'_>) -> Vec<HealthReport> {
    let report = |node: nodes::NodeReport| {
        let counts = context.segment.nodes.health(node.id);
        let completed = counts.success.saturating_add(counts.fail);
        HealthReport {
            node_id: node.id,
            status: node.status,
            role: node.role.name(),
            port: node.port,
            last_status_change: node.last_status_change,
            total_count: counts.total,
            success_count: counts.success,
            fail_count: counts.fail,
            skip_count: counts.skip,
            retry_count: counts.retry,
            average_retry_count: average(counts.retry, completed),
            max_retry_count: counts.max_retry,
            max_duration: counts.max_duration,
            min_duration: counts.min_duration,
            average_duration: average(counts.duration, completed),
            last_health_check: timestamp(counts.last),
            last_successful_health_check: timestamp(counts.last_success),
            last_skip_health_check: timestamp(counts.last_skip),
            last_failed_health_check: timestamp(counts.last_fail),
            hostname: node.host,
        }
    };
    nodes::nodes(context).into_iter().map(report).collect()
}

impl HealthReport {
    /// Returns the row of `SHOW pool_health_check_stats`. Averages without checks are 0.
    pub fn values(&self) -> Vec<String> {
        let time = |at: Option<u64>| at.map(time_text).unwrap_or_default();
        vec![
            self.node_id.to_string(),
            self.hostname.clone(),
            self.port.to_string(),
            status_text(self.status).to_owned(),
            self.role.to_owned(),
            time(self.last_status_change),
            self.total_count.to_string(),
            self.success_count.to_string(),
            self.fail_count.to_string(),
            self.skip_count.to_string(),
            self.retry_count.to_string(),
            format!("{:.6}", self.average_retry_count),
            self.max_retry_count.to_string(),
            self.max_duration.to_string(),
            self.min_duration.to_string(),
            format!("{:.6}", self.average_duration),
            time(self.last_health_check),
            time(self.last_successful_health_check),
            time(self.last_skip_health_check),
            time(self.last_failed_health_check),
        ]
    }
}

fn average(sum: u64, count: u64) -> f64 {
    if count == 0 { 0.0 } else { sum as f64 / count as f64 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn averages() {
        for (sum, count, text) in [(0, 0, "0.000000"), (5, 0, "0.000000"), (155, 44, "3.522727")] {
            assert_eq!(format!("{:.6}", average(sum, count)), text);
        }
    }
}
