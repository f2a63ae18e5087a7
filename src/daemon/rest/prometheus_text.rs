//! Writer for the text format of Prometheus, version 0.0.4.

use std::borrow::Cow;
use std::fmt::{Display, Write};
use std::sync::LazyLock;

use admin::NodeReport;
use state::shm::{LATENCY_BOUNDS, LATENCY_CLASSES};

/// Upper bounds of the latency buckets as labels, in seconds.
static BUCKET_LABELS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let bounds = LATENCY_BOUNDS.iter().map(|micros| (*micros as f64 / 1e6).to_string());
    bounds.chain(["+Inf".to_owned()]).collect()
});

/// Page under construction.
pub(super) struct Page {
    text: String,
    /// Prefix of the metric names.
    prefix: &'static str,
}

impl Page {
    pub(super) fn new(prefix: &'static str) -> Page {
        // Avoids repeated reallocation.
        Page { text: String::with_capacity(32 * 1024), prefix }
    }

    /// Changes the prefix for the following metrics.
    pub(super) fn with_prefix(self, prefix: &'static str) -> Page {
        Page { prefix, ..self }
    }

    pub(super) fn text(self) -> String {
        self.text
    }

    /// Appends the HELP and TYPE lines of a metric.
    pub(super) fn family(&mut self, name: &str, kind: &str, about: &str) {
        let _ = writeln!(self.text, "# HELP {0}{name} {about}\n# TYPE {0}{name} {kind}", self.prefix);
    }

    pub(super) fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        // Most of the page is written here; a format string would take twice the time.
        let mut text = |part: &str| self.text.push_str(part);
        text(self.prefix);
        text(name);
        for (at, (label, value)) in labels.iter().enumerate() {
            text(if at == 0 { "{" } else { "," });
            text(label);
            text("=\"");
            text(&escaped(value));
            text("\"");
        }
        text(if labels.is_empty() { " " } else { "} " });
        let _ = writeln!(self.text, "{value}");
    }

    /// Appends a metric with a single sample.
    pub(super) fn metric(&mut self, name: &str, kind: &str, about: &str, value: impl Display) {
        self.family(name, kind, about);
        self.sample(name, &[], value);
    }

    pub(super) fn node_sample(
        &mut self,
        name: &str,
        node: &NodeReport,
        extra_labels: &[(&str, &str)],
        value: impl Display,
    ) {
        let id = node.id.to_string();
        let labels = [&[("node_id", id.as_str()), ("hostname", node.host.as_str())], extra_labels].concat();
        self.sample(name, &labels, value);
    }

    /// Appends the histogram samples of a node. All histograms have the same buckets.
    pub(super) fn histogram(
        &mut self,
        name: &str,
        node: &NodeReport,
        counts: &[u64; LATENCY_CLASSES],
        micros: u64,
    ) {
        let bucket = format!("{name}_bucket");
        let mut sum = 0_u64;
        for (bound, count) in BUCKET_LABELS.iter().zip(counts) {
            sum = sum.saturating_add(*count);
            self.node_sample(&bucket, node, &[("le", bound)], sum);
        }
        self.node_sample(&format!("{name}_sum"), node, &[], micros as f64 / 1e6);
        self.node_sample(&format!("{name}_count"), node, &[], sum);
    }

    /// Appends a metric with one sample per node.
    pub(super) fn node_metric<T: Display>(
        &mut self,
        name: &str,
        kind: &str,
        about: &str,
        nodes: &[NodeReport],
        value: impl Fn(&NodeReport) -> T,
    ) {
        self.family(name, kind, about);
        for node in nodes {
            self.node_sample(name, node, &[], value(node));
        }
    }
}

/// Escapes the value of a label.
fn escaped(text: &str) -> Cow<'_, str> {
    if !text.bytes().any(|byte| matches!(byte, b'\\' | b'"' | b'\n')) {
        return text.into();
    }
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_escaped() {
        let mut page = Page::new("a_").with_prefix("b_");
        page.sample("c", &[("x", "a\\\"\nb"), ("y", "")], 1.5);
        assert_eq!(page.text(), "b_c{x=\"a\\\\\\\"\\nb\",y=\"\"} 1.5\n");
    }
}
