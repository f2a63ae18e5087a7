//! Why `auto_prepare` leaves a read alone.

use strum::{Display, EnumCount, EnumIter, EnumMessage};

/// Why a read runs as its original text. Reports and `PGPOOL EXPLAIN ROUTE` show the name and the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, EnumCount, EnumIter, EnumMessage)]
#[strum(serialize_all = "snake_case")]
#[allow(missing_docs, reason = "the messages describe them")]
pub enum Unprepared {
    #[strum(message = "auto_prepare is off, or the configuration prevents it")]
    Configuration,
    #[strum(
        message = "may write or lock rows, calls a volatile function or one that uses tables or cursors, or reads other relations than tables and views"
    )]
    Statement,
    #[strum(
        message = "the session is pinned, or its transaction has failed, is SERIALIZABLE, or has changed a definition or an unknown setting"
    )]
    Session,
    #[strum(message = "a rule with no_prepare, max_concurrent or timeout_ms applies")]
    Rule,
    #[strum(
        message = "a kept plan would contain the result of an IMMUTABLE function, or a function's literal such as 'now'"
    )]
    Function,
    #[strum(message = "reads no table, too many tables, or a table with partitions or children")]
    Tables,
    #[strum(
        message = "is too long, is not UTF-8, computes with a parameter, or has escapes, a hint or a literal such as 'now'"
    )]
    Text,
    #[strum(
        message = "a limit, an offset, DISTINCT ON or a window may choose among rows that tie, so the plan decides"
    )]
    Ties,
    #[strum(message = "an index or a function of an extension may give other rows with a kept plan")]
    Extension,
    #[strum(message = "rows may tie, and an answer has reached its limit, or the limit was no plain number")]
    Limit,
    #[strum(message = "is new, or the original text is being measured again")]
    Measuring,
    #[strum(message = "the prepared form took longer")]
    Slower,
    #[strum(message = "the prepared form has failed, or has caused a notice")]
    Failed,
    #[strum(message = "takes so long, or returns so much, that planning is a small part")]
    Long,
    #[strum(message = "comments, settings or literals that must stay in the text differ each time")]
    Varying,
    #[strum(message = "has a named portal, or an earlier Parse that cannot be repeated")]
    Protocol,
    #[strum(message = "is in a pipeline with other statements than frequent reads, or with several Syncs")]
    Pipeline,
    #[strum(
        message = "its connection had other work first, such as a wait for a WAL position, or it was replayed"
    )]
    Connection,
    #[strum(
        message = "a bad plan could not be given up: its timeout is short, or in a transaction that would cost too much time"
    )]
    Unbounded,
    #[strum(message = "an extension such as pgaudit or pg_hint_plan records or matches its literals")]
    Audited,
}

impl Unprepared {
    /// Returns the name and its meaning.
    pub fn describe(self) -> String {
        format!("{self}: {}", self.get_message().unwrap_or_default())
    }
}
