//! What the checks of a move have found, and the decision whether the move may go on.

use clap::ValueEnum;

use super::{Mover, Outcome};
use admin::Difference;

/// Differences of one kind that the report names.
const MAX_LINES: usize = 100;

/// Names that one line lists.
const MAX_NAMES: usize = 10;

/// Differences that stop a move unless the operator accepts their kind.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Findings(Vec<(Difference, String)>);

impl Findings {
    pub(super) fn add(&mut self, kind: Difference, text: String) {
        self.0.push((kind, text));
    }

    pub(super) fn add_in(&mut self, kind: Difference, database: &str, text: &str) {
        self.add(kind, format!("database {database}: {text}"));
    }
}

impl Mover {
    /// Reports the findings. Fails if one of them has a kind that is not accepted.
    pub(super) fn judge(&mut self, findings: &Findings, accepted: &[Difference]) -> Outcome {
        let mut open = Vec::new();
        for kind in Difference::value_variants() {
            let found: Vec<_> = findings.0.iter().filter(|(other, ..)| other == kind).collect();
            let mut label = kind.to_possible_value().map(|it| it.get_name().to_owned()).unwrap_or_default();
            if accepted.contains(kind) {
                label += " (accepted)";
            } else if !found.is_empty() {
                open.push(label.clone());
            }
            for (_, text) in found.iter().take(MAX_LINES) {
                self.say(format!("{label}: {text}"));
            }
            if found.len() > MAX_LINES {
                self.say(format!("{label}: and {} more", found.len() - MAX_LINES));
            }
        }
        if open.is_empty() {
            Ok(())
        } else {
            Err(format!("the clusters differ: correct that, or add --accept {}", open.join(",")))
        }
    }
}

/// Joins the first names, and counts the others.
pub(super) fn list(names: &[String]) -> String {
    match names.split_at_checked(MAX_NAMES) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
