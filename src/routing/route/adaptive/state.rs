//! Saves and restores the model as text, to keep it over restarts and upgrades.
//!
//! Each line has fields separated by blanks: `pgbalancer-ai 1 <nodes>`, `typical <mean>`, `node <number>
//! <name> <mean>`, `class <key> <node or all> <mean>`, `group <number> <node or all> <mean>`; a mean is its
//! value and its weight. Running statements, errors and counters are not saved, because they mean nothing
//! after a restart. `servers.rs` and `other_facts.rs` add further kinds of lines.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};

use super::decaying_mean::{MAX_WEIGHT, Mean};
use super::layout::{Model, SLOTS, TOTAL_SLOTS};
use super::settings::AdaptiveSettings;
use base::types::NodeId;

const HEAD: &str = "pgbalancer-ai 1";
/// The first words of the lines with measurements. The model skips all other lines, so a newer version may add kinds.
const KINDS: [&str; 4] = ["typical", "node", "class", "group"];
/// Maximum size of the text in bytes.
pub const MAX_STATE: usize = 4 << 20;
/// Means with a lower weight in samples are not saved.
const MIN_SAVED_WEIGHT: f32 = 0.5;

/// Reason why a file is not a valid state. Nothing of it is used then.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum StateError {
    /// Longer than any valid state.
    #[error("the file is longer than {MAX_STATE} bytes; delete it")]
    TooLong,
    /// The file must be kept for the version that has written it.
    #[error("a newer pgbalancer has written it, so it is not overwritten")]
    Newer,
    /// Another kind of file.
    #[error("the first line is not \"{HEAD} <number of nodes>\"; delete the file")]
    Head,
    /// The number of nodes has changed, so the numbers may mean other nodes.
    #[error("the file is for {0} nodes, but {1} are configured; it will be overwritten")]
    Nodes(usize, usize),
    /// A line has an invalid format.
    #[error("line {0} is invalid; delete the file")]
    Line(usize),
}

/// A line of the file.
enum Item {
    Typical,
    Node(NodeId, Measurement),
    Class(u64, Option<NodeId>),
    Group(usize, Option<NodeId>),
}

#[derive(Clone, Copy)]
enum Measurement {
    RelativeLatency,
    Capacity,
    Excess,
    Peak,
    Latency,
}

impl Measurement {
    const ALL: [(Measurement, &'static str); 5] = [
        (Measurement::RelativeLatency, "speed"),
        (Measurement::Capacity, "room"),
        (Measurement::Excess, "excess"),
        (Measurement::Peak, "peak"),
        (Measurement::Latency, "latency"),
    ];
}

impl<'a> Model<'a> {
    /// Returns the measurements as text.
    pub fn export(&self, settings: &AdaptiveSettings, now: u64) -> String {
        let mut text = format!("{HEAD} {}\n", self.nodes);
        let mut line = |name: std::fmt::Arguments, word: &AtomicU64| {
            let mean = Mean::load(word);
            let weight = mean.weight_at(now, settings.time_constant);
            if weight >= MIN_SAVED_WEIGHT {
                let _ = writeln!(text, "{name} {} {weight}", mean.mean);
            }
        };
        line(format_args!("typical"), self.typical());
        for node in 0..self.nodes {
            for (measurement, name) in Measurement::ALL {
                if let Some(word) = self.measurement_word(node, measurement) {
                    line(format_args!("node {node} {name}"), word);
                }
            }
        }
        for number in 0..TOTAL_SLOTS {
            let Some(slot) = self.slot(number) else { continue };
            let key = slot.key.load(Ordering::Relaxed);
            let is_group = number >= SLOTS;
            if key == 0 && !is_group {
                continue;
            }
            let all = std::iter::once((None, slot.overall));
            for (node, word) in all.chain((0..).map(Some).zip(slot.on)) {
                let node = node.map_or_else(|| "all".to_owned(), |node: NodeId| node.to_string());
                if is_group {
                    line(format_args!("group {} {node}", number - SLOTS), word);
                } else {
                    line(format_args!("class {key:016x} {node}"), word);
                }
            }
        }
        text
    }

    /// Replaces the measurements by those that [`Model::export`] has written.
    ///
    /// The whole text is validated before any of it is used.
    ///
    /// # Errors
    /// The text is too long, malformed, or for another number of nodes.
    pub fn import(&self, settings: &AdaptiveSettings, text: &str, now: u64) -> Result<(), StateError> {
        let version = text.strip_prefix("pgbalancer-ai ").and_then(|rest| rest.split_whitespace().next());
        if version.is_some_and(|version| version != "1") {
            return Err(StateError::Newer);
        }
        if text.len() > MAX_STATE {
            return Err(StateError::TooLong);
        }
        let mut lines = text.lines();
        let head = lines.next().and_then(|line| line.strip_prefix(HEAD)).unwrap_or_default();
        let nodes: usize = head.trim().parse().map_err(|_| StateError::Head)?;
        if nodes != self.nodes {
            return Err(StateError::Nodes(nodes, self.nodes));
        }
        let item = |(number, line)| self.item(line, now).ok_or(StateError::Line(number));
        let is_known =
            |(_, line): &(usize, &str)| KINDS.iter().any(|kind| line.split(' ').next() == Some(kind));
        let items = (2..).zip(lines).filter(is_known).map(item).collect::<Result<Vec<_>, _>>()?;
        self.reset();
        // Release 1.5.0 has stored servers and other facts as classes without weight. They must not take the slot of a measurement.
        for (item, mean) in items.into_iter().filter(|(_, mean)| mean.weight > 0.0) {
            let store = |word: Option<&AtomicU64>| {
                if let Some(word) = word {
                    word.store(mean.encode(), Ordering::Relaxed);
                }
            };
            match item {
                Item::Typical => store(Some(self.typical())),
                Item::Node(node, measurement) => store(self.measurement_word(node, measurement)),
                Item::Class(key, node) => {
                    let class = super::StatementClass { key, size: 0 };
                    let slot = self.claim_slot(class, now, settings.time_constant);
                    store(slot.and_then(|place| node.map_or(Some(place.overall), |node| place.on.get(node))));
                }
                Item::Group(number, node) => {
                    let slot = self.slot(SLOTS + number);
                    store(slot.and_then(|place| node.map_or(Some(place.overall), |node| place.on.get(node))));
                }
            }
        }
        Ok(())
    }

    fn measurement_word(&self, node: NodeId, measurement: Measurement) -> Option<&'a AtomicU64> {
        let measurements = self.measurements(node)?;
        Some(match measurement {
            Measurement::RelativeLatency => measurements.relative_latency,
            Measurement::Capacity => measurements.capacity,
            Measurement::Excess => measurements.excess,
            Measurement::Peak => measurements.peak,
            Measurement::Latency => measurements.latency,
        })
    }

    fn item(&self, line: &str, now: u64) -> Option<(Item, Mean)> {
        let mut words = line.split(' ');
        let mut word = || words.next();
        let node = |text: &str| text.parse().ok().filter(|node| *node < self.nodes);
        let node_or_all = |text: &str| if text == "all" { Some(None) } else { node(text).map(Some) };
        let item = match word()? {
            "typical" => Item::Typical,
            "node" => {
                let number = node(word()?)?;
                let name = word()?;
                Item::Node(number, Measurement::ALL.into_iter().find(|(_, known)| *known == name)?.0)
            }
            "class" => {
                let key = u64::from_str_radix(word()?, 16).ok().filter(|key| *key != 0)?;
                Item::Class(key, node_or_all(word()?)?)
            }
            "group" => {
                let number = word()?.parse().ok().filter(|number| *number < TOTAL_SLOTS - SLOTS)?;
                Item::Group(number, node_or_all(word()?)?)
            }
            _ => return None,
        };
        let mut number = |most: f32| {
            let value: f32 = word()?.parse().ok()?;
            (0.0..=most).contains(&value).then_some(value)
        };
        let mean = number(1e15)?;
        let weight = number(MAX_WEIGHT)?;
        word().is_none().then(|| (item, Mean::new(mean, weight, now)))
    }
}
