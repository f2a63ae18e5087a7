//! Result of a statement, as far as it says something about the node that ran it.

/// Result of a statement from the node's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The node worked: success, or an error caused by the statement or the client.
    Ok,
    /// The node could not do its work: out of resources, shutting down, a system error.
    Error,
    /// The connection was refused or lost.
    Lost,
}

impl Outcome {
    /// Classifies an error by its SQLSTATE.
    ///
    /// Errors of the node are the classes 53 (insufficient resources), 58 (system error) and XX (internal
    /// error, corrupted data), and of class 57 the shutdowns (57P01, 57P02, 57P03, 57P05). Class 08 is a lost
    /// connection. All others (syntax, constraints, cancelled by the user …) are not the node's fault.
    pub fn of_sqlstate(code: &[u8]) -> Outcome {
        match code {
            b"57P01" | b"57P02" | b"57P03" | b"57P05" => Outcome::Error,
            _ if [b"53", b"58", b"XX"].iter().any(|class| code.starts_with(*class)) => Outcome::Error,
            _ if code.starts_with(b"08") => Outcome::Lost,
            _ => Outcome::Ok,
        }
    }
}
