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
}
