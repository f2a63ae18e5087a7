//! Report on the counters of the health checks.

use super::nodes::{self, Role, status_text};
use super::{Context, time_text};
use crate::shm::{HealthRow, NodeStatus};
use crate::types::NodeId;

/// Health check counters of a backend.
#[derive(Debug, Clone, PartialEq)]
pub struct HealthReport {
    pub id: NodeId,
    pub hostname: String,
    pub port: u16,
    pub status: NodeStatus,
    pub role: Role,
    /// Last change of status or role (unix seconds).
    pub changed_at: u64,
    pub counts: HealthRow,
}

/// Returns all configured backends, ordered by number.
pub fn health(context: &Context<'_>) -> Vec<HealthReport> {
    let report = |node: nodes::NodeReport| HealthReport {
        id: node.id,
        hostname: node.hostname,
        port: node.port,
        status: node.status,
        role: node.role,
        changed_at: node.changed_at,
        counts: context.segment.nodes.health(node.id),
    };
    nodes::nodes(context).into_iter().map(report).collect()
}

impl HealthReport {
    /// Returns the number of completed checks, without skipped ones.
    fn completed_checks(&self) -> u64 {
        self.counts.success.saturating_add(self.counts.fail)
    }

    /// Returns the mean number of retries in a check.
    pub fn average_retries(&self) -> f64 {
        average(self.counts.retry, self.completed_checks())
    }

    /// Returns the mean duration of a check in milliseconds.
    pub fn average_duration(&self) -> f64 {
        average(self.counts.duration, self.completed_checks())
    }

    /// Returns the row of `SHOW pool_health_check_stats`. Averages without checks are 0.
    pub fn values(&self) -> Vec<String> {
        let counts = &self.counts;
        let checks = self.completed_checks();
        vec![
            self.id.to_string(),
            self.hostname.clone(),
            self.port.to_string(),
            status_text(self.status).to_owned(),
            self.role.name().to_owned(),
            time_text(self.changed_at),
            counts.total.to_string(),
            counts.success.to_string(),
            counts.fail.to_string(),
            counts.skip.to_string(),
            counts.retry.to_string(),
            average_text(counts.retry, checks),
            counts.max_retry.to_string(),
            counts.max_duration.to_string(),
            counts.min_duration.to_string(),
            average_text(counts.duration, checks),
            time_text(counts.last),
            time_text(counts.last_success),
            time_text(counts.last_skip),
            time_text(counts.last_fail),
        ]
    }
}

fn average(sum: u64, count: u64) -> f64 {
    if count == 0 { 0.0 } else { sum as f64 / count as f64 }
}

fn average_text(sum: u64, count: u64) -> String {
    format!("{:.6}", average(sum, count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn averages() {
        for (sum, count, text) in [(0, 0, "0.000000"), (5, 0, "0.000000"), (155, 44, "3.522727")] {
            assert_eq!(average_text(sum, count), text);
        }
    }
}
