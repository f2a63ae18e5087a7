//! Reports on all clusters of a service, which are made of the answers of each one.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::prometheus_text::Page;
use base::report::report;
use state::config::MAIN_CLUSTER;

/// Response header of a report on the cluster `main`, if the request has named none of several clusters.
pub const CLUSTER_HEADER: &str = "pgbalancer-cluster";

/// Sites use `cluster` for their clusters of Kubernetes.
const LABEL: &str = "pgbalancer_cluster";

/// Prefixes of the only metrics of a main file without servers. The others would report a cluster without a primary.
const MAIN_FILE_METRICS: [&str; 7] = [
    "pgbalancer_config_",
    "pgbalancer_events_",
    "pgbalancer_open_incidents",
    "pgbalancer_problems",
    "pgbalancer_process",
    "pgbalancer_supervisor_",
    "process_",
];

report! {
    /// The clusters of the service.
    pub(crate) struct Clusters {
        /// Empty if there is only one.
        clusters: Vec<ClusterState>,
    }

    /// One cluster. Its API is below `/clusters/NAME`.
    pub struct ClusterState {
        /// Name of the cluster.
        name: String => bctl(1, "Name"),
        /// Names of its databases; `*` stands for all others.
        databases: Vec<String> => bctl(7, "Databases"),
        /// healthy, degraded, paused or down (no primary) if it runs; otherwise failed (cannot start), no_answer, or denied (needs a login).
        state: &'static str => bctl(2, "State").major(),
        /// Name of its primary.
        primary: Option<String> => bctl(3, "Primary"),
        /// Configured nodes; null without an answer.
        nodes: Option<u64> => bctl(5, "Nodes"),
        /// As in `/api/v1/status`.
        healthy_nodes: Option<u64> => bctl(4, "Healthy Nodes"),
        /// Connected clients.
        connections: Option<u64> => bctl(6, "Connections"),
        /// Why it cannot start; null without the role operator.
        failure: Option<String> => bctl(8, "Failure").major().optional(),
    }
}

impl ClusterState {
    /// Describes a cluster by the body of its `/api/v1/status`, which may be of another version, or empty.
    pub(super) fn new(name: String, databases: Vec<String>, body: &str) -> ClusterState {
        let status: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
        let nodes = status["nodes"].as_u64();
        let healthy_nodes = status["healthy_nodes"].as_u64();
        let state = if nodes.is_none() {
            "no_answer"
        } else if healthy_nodes == Some(0) || status["primary"].is_null() {
            "down"
        } else if status["paused"] == true {
            "paused"
        } else if healthy_nodes < nodes || status["incidents"].get(0).is_some() {
            "degraded"
        } else {
            "healthy"
        };
        let primary = status["primary_name"].as_str().map(str::to_owned);
        let connections = status["connections"].as_u64();
        ClusterState { name, databases, state, primary, nodes, healthy_nodes, connections, failure: None }
    }
}

/// Joins the pages of the clusters that have answered. The format wants all samples of a metric in one group.
pub(super) fn merge_metrics(listed: &[String], pages: &BTreeMap<String, String>) -> String {
    let mut families = BTreeMap::<&str, String>::new();
    for (cluster, page) in pages {
        let is_main_file = cluster == MAIN_CLUSTER && !listed.contains(cluster);
        for family in page.trim_start_matches("# HELP ").split("\n# HELP ") {
            let name = family.split(' ').next().unwrap_or_default();
            if is_main_file && !MAIN_FILE_METRICS.iter().any(|prefix| name.starts_with(prefix)) {
                continue;
            }
            let mut lines = family.lines();
            let Some(help) = lines.next() else { continue };
            let Some(kind) = lines.next() else { continue };
            let text = families.entry(name).or_insert_with(|| format!("# HELP {help}\n{kind}\n"));
            for sample in lines {
                let _ = match (sample.split_once('{'), sample.split_once(' ')) {
                    (Some((metric, rest)), _) => writeln!(text, "{metric}{{{LABEL}=\"{cluster}\",{rest}"),
                    (None, Some((metric, value))) => {
                        writeln!(text, "{metric}{{{LABEL}=\"{cluster}\"}} {value}")
                    }
                    (None, None) => continue,
                };
            }
        }
    }
    let mut page = Page::new("pgbalancer_");
    page.family("cluster_up", "gauge", "1 if the cluster runs and has returned its metrics.");
    for cluster in listed {
        page.sample("cluster_up", &[(LABEL, cluster)], u8::from(pages.contains_key(cluster)));
    }
    let mut text = page.text();
    text.extend(families.into_values());
    text
}
