//! The work that a parser process does on a text. Pure, except for random OIDs.

use serde::{Deserialize, Serialize};

use sql::{Columns, CopyAdditions, Name, NotReplicable, ParseOutcome, ParsedQuery, Statement, VolatileCalls};

/// Maximum number of statements in a text. A worker applies the effects of all in one step.
const MAX_STATEMENTS: usize = 10_000;

/// A request to analyze or rewrite an SQL text.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Task {
    /// Classifies the statements of the text, unless there are too many.
    Parse,
    /// Classifies any number of statements: a replicated session cannot run unknown ones.
    ParseAll,
    /// [`sql::star_source`].
    StarSource,
    /// [`Columns::expand_defaults`].
    ExpandDefaults(Columns, Option<usize>),
    /// [`sql::replace_volatile_calls`].
    ReplaceCalls,
    /// [`sql::inner_of_prepare`].
    InnerOfPrepare,
    /// [`Columns::copy_additions`].
    CopyAdditions(Columns),
    /// [`sql::fingerprint`] and [`sql::outline`].
    Outline,
}

/// Result of the [`Task`] with the same name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Answer {
    Parse(ParseOutcome, Vec<Statement>),
    StarSource(Option<Name>),
    ExpandDefaults(Result<Option<String>, NotReplicable>),
    ReplaceCalls(Result<(Option<String>, VolatileCalls), NotReplicable>),
    InnerOfPrepare(Option<(usize, usize)>),
    CopyAdditions(Option<CopyAdditions>),
    Outline(sql::Fingerprint, String),
    /// The parser process has exceeded a limit, or has ended.
    Failed,
}

impl Task {
    /// Does the work in this process.
    pub fn run(&self, bytes: &[u8]) -> Answer {
        let text = &*String::from_utf8_lossy(bytes);
        match self {
            Task::Parse | Task::ParseAll => {
                let mut query = sql::parse_bytes(bytes);
                if *self == Task::Parse && query.statements.len() > MAX_STATEMENTS {
                    query = ParsedQuery::unknown(ParseOutcome::TooLong);
                }
                Answer::Parse(query.parse, query.statements)
            }
            Task::Outline => Answer::Outline(sql::fingerprint(bytes), sql::outline(text)),
            Task::StarSource => Answer::StarSource(sql::star_source(text)),
            Task::ExpandDefaults(columns, width) => {
                Answer::ExpandDefaults(columns.expand_defaults(text, *width))
            }
            Task::ReplaceCalls => Answer::ReplaceCalls(sql::replace_volatile_calls(text)),
            Task::InnerOfPrepare => Answer::InnerOfPrepare(sql::inner_of_prepare(text)),
            Task::CopyAdditions(columns) => Answer::CopyAdditions(columns.copy_additions(text)),
        }
    }
}

impl Answer {
    /// Returns the result of [`Task::Parse`]. After a failure, only the first words of the text are known.
    pub fn to_query(&self, text: &[u8]) -> ParsedQuery {
        match self {
            Answer::Parse(outcome, statements) => ParsedQuery::new(*outcome, statements.clone()),
            _ => ParsedQuery::too_long(text),
        }
    }
}
