//! Findings of `bctl doctor`, as the running instance reports them.

use schemars::JsonSchema;
use serde::Serialize;

/// A problem with its solution.
#[derive(Clone, Serialize, JsonSchema)]
pub struct Finding {
    /// Nodes that have the problem.
    pub nodes: Vec<usize>,
    /// The problem.
    pub problem: String,
    /// Command or line that solves it.
    pub solution: String,
}

/// Result of the last check.
#[derive(Serialize, JsonSchema)]
pub struct Findings {
    /// Number of problems; null while there is no current result.
    pub count: Option<usize>,
    /// The problems; empty without the role operator, because they quote files.
    pub problems: Vec<Finding>,
    /// What happens if a server fails now; empty unless pgbalancer promotes by SQL.
    pub rehearsal: Vec<Forecast>,
}

/// What happens if one server fails now.
#[derive(Clone, Serialize, JsonSchema)]
pub struct Forecast {
    /// The node that fails.
    pub node: usize,
    /// False if there are problems; otherwise null if something is unknown.
    pub is_ready: Option<bool>,
    /// Consequences, such as the promoted node.
    pub effects: Vec<String>,
    /// Mistakes that would take effect; empty without the role operator.
    pub problems: Vec<Finding>,
    /// Questions that could not be answered; empty without the role operator.
    pub unknown: Vec<String>,
}
