//! Why a node has its status, for example why it is down.
//!
//! Code decides on the variants. Shared memory, events and messages between programs have the words instead, and other versions
//! decide on those. So the words are a stored format, and only this file knows them.

use std::fmt::{self, Display, Formatter};

use serde::{Deserialize, Serialize};

use base::types::NodeId;

const DETACHED: &str = "detached";
const FAILED_PRIMARY: &str = "failed as the primary";
const UNSEEN: &str = "has not answered at the start";
const SWITCHOVER: &str = "switchover to node ";

/// Why a node has its status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum StatusReason {
    /// An operator has detached the node, so it is not attached automatically.
    Detached,
    /// The node has failed as the primary. It gets that role back if it returns before another node is promoted.
    FailedPrimary,
    /// The node may be the primary, but has not answered when pgbalancer started.
    Unseen,
    /// The node was the primary, and a switchover to this other node has detached it.
    Switchover(NodeId),
    /// Any reason that only people read, such as the error of a health check.
    Other(String),
}

impl Display for StatusReason {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            StatusReason::Detached => f.write_str(DETACHED),
            StatusReason::FailedPrimary => f.write_str(FAILED_PRIMARY),
            StatusReason::Unseen => f.write_str(UNSEEN),
            StatusReason::Switchover(new) => write!(f, "{SWITCHOVER}{new}"),
            StatusReason::Other(text) => f.write_str(text),
        }
    }
}

impl From<&str> for StatusReason {
    fn from(text: &str) -> StatusReason {
        match text {
            DETACHED => StatusReason::Detached,
            FAILED_PRIMARY => StatusReason::FailedPrimary,
            UNSEEN => StatusReason::Unseen,
            _ if let Some(Ok(new)) = text.strip_prefix(SWITCHOVER).map(str::parse) => {
                StatusReason::Switchover(new)
            }
            _ => StatusReason::Other(text.to_owned()),
        }
    }
}

impl From<String> for StatusReason {
    fn from(text: String) -> StatusReason {
        text.as_str().into()
    }
}

impl From<StatusReason> for String {
    fn from(reason: StatusReason) -> String {
        reason.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_keep_the_words_of_released_versions() {
        let failure = "switchover to node 2 failed: timeout";
        for (reason, text) in [
            (StatusReason::Detached, "detached"),
            (StatusReason::FailedPrimary, "failed as the primary"),
            (StatusReason::Unseen, "has not answered at the start"),
            (StatusReason::Switchover(2), "switchover to node 2"),
            (StatusReason::Other(failure.to_owned()), failure),
        ] {
            assert_eq!(reason.to_string(), text);
            assert_eq!(StatusReason::from(text), reason);
        }
    }
}
