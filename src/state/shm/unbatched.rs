//! Why a statement runs outside of batches.

use strum::{Display, EnumCount, EnumIter, EnumMessage};

/// What keeps a statement from sharing a server transaction with those of other sessions.
///
/// The names are labels of metrics. `PGPOOL EXPLAIN ROUTE` adds the messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumCount, EnumIter, EnumMessage)]
#[strum(serialize_all = "snake_case")]
#[allow(missing_docs, reason = "the messages describe them")]
pub enum Unbatched {
    #[strum(message = "a parameter of pgbalancer prevents it")]
    Configuration,
    #[strum(message = "not a single plain SELECT")]
    Command,
    #[strum(message = "changes or locks rows")]
    Write,
    #[strum(message = "reads no table")]
    NoTable,
    #[strum(message = "a table is temporary, unlogged or foreign, or a catalog")]
    Table,
    #[strum(message = "may call a function that is volatile or not built in")]
    Function,
    #[strum(message = "reads the start time of the transaction")]
    TransactionTime,
    #[strum(message = "the session has own state, such as temporary tables, channels or an isolation level")]
    Session,
    #[strum(message = "the session is in a transaction")]
    Transaction,
    #[strum(message = "has a portal that may be continued, or no Sync of its own")]
    Protocol,
    #[strum(message = "is new, or earlier executions were slow, long or have failed")]
    History,
    #[strum(message = "no statement of the same kind and tables could go with it")]
    NoPartner,
}

impl Unbatched {
    /// Returns the name and its meaning.
    pub fn describe(self) -> String {
        format!("{self}: {}", self.get_message().unwrap_or_default())
    }
}
