//! Joins the reports of several clusters. Exporters fail if a database or a user has two rows.

use super::{CONSOLE, Report, Row};
use state::config::{Config, MAIN_CLUSTER};

impl Report {
    /// False if the report is about the service, so that the main cluster answers alone.
    pub fn covers_all_clusters(&self) -> bool {
        self.position("database").is_some() || matches!(self.name, "lists" | "totals" | "users")
    }

    /// Returns the rows of all clusters, each with its name, as one report.
    pub fn merge(&self, config: &Config, clusters: Vec<(&str, Vec<Row>)>) -> Vec<Row> {
        let mut merged: Vec<Row> = Vec::new();
        for (cluster, mut rows) in clusters {
            // During an upgrade, a cluster may still run a version with fewer columns.
            for row in &mut rows {
                row.resize(self.columns.len(), None);
            }
            if self.position("database").is_none() {
                self.add_up(&mut merged, rows);
            } else if self.position("ptr").is_some() {
                merged.extend(rows);
            } else {
                // A cluster keeps the counts of a name that has left it.
                let owner =
                    |row: &Row| if key(row) == CONSOLE { MAIN_CLUSTER } else { config.cluster_of(key(row)) };
                merged.extend(rows.into_iter().filter(|row| owner(row) == cluster));
            }
        }
        merged
    }

    fn position(&self, column: &str) -> Option<usize> {
        self.columns.iter().position(|it| it.name == column)
    }

    /// Adds the counts of rows with the same key. Of mean times, the longest is kept.
    fn add_up(&self, merged: &mut Vec<Row>, rows: Vec<Row>) {
        let number = |value: Option<&str>| value.and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        for row in rows {
            let Some(sums) = merged.iter_mut().find(|known| key(known) == key(&row)) else {
                merged.push(row);
                continue;
            };
            let is_mean =
                self.name == "totals" && key(&row).starts_with("avg_") && key(&row).ends_with("_time");
            let combine = if is_mean { u64::max } else { u64::saturating_add };
            for ((column, sum), value) in self.columns.iter().zip(sums).zip(row) {
                if matches!(column.name, "items" | "value") || column.name.starts_with("current_") {
                    *sum = Some(combine(number(sum.as_deref()), number(value.as_deref())).to_string());
                }
            }
        }
    }
}

fn key(row: &Row) -> &str {
    row.first().and_then(Option::as_deref).unwrap_or_default()
}
