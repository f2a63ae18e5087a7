//! Reasons for which a session keeps a server connection between its transactions.

use strum::{EnumCount, EnumIter, IntoStaticStr};

use super::encoding::code;

code! {
    /// Why a session is pinned. Reports and metrics use the name in snake case.
    #[derive(EnumCount, EnumIter, IntoStaticStr)]
    #[strum(serialize_all = "snake_case")]
    pub enum PinCause {
        /// The session is not pinned.
        None = 0,
        TemporaryObject = 1,
        AdvisoryLock = 2,
        /// LISTEN without a listening connection.
        Listen = 3,
        /// A cursor WITH HOLD.
        Cursor = 4,
        /// A statement that cannot be prepared on another connection.
        PreparedStatement = 5,
        /// Code that creates one of the above; the server has not been queried yet.
        SessionObject = 6,
        /// A setting with a value that only the server knows.
        Setting = 7,
        /// Anything that DISCARD ALL removes.
        UnknownState = 8,
        /// State that ends only with the server process, such as a loaded library.
        ProcessState = 9,
        /// `PGPOOL SET`.
        OwnParameters = 10,
        /// `backend_clustering_mode = raw`.
        RawMode = 11,
    }
}

impl PinCause {
    /// Returns the text for reports, such as `setting (app.tenant, function enter)`; `None` without a cause.
    pub fn describe(self, detail: &str) -> Option<String> {
        (self != PinCause::None).then(|| with_detail(self.into(), detail))
    }

    /// Returns the cause in the words of a user. They complete "keeps its connection because of".
    pub fn explain(self, detail: &str) -> Option<String> {
        let words = match self {
            PinCause::None => return None,
            PinCause::TemporaryObject => "a temporary table, type or function",
            PinCause::AdvisoryLock => "an advisory lock",
            PinCause::Listen => "LISTEN",
            PinCause::Cursor => "a cursor WITH HOLD",
            PinCause::PreparedStatement => "a prepared statement that other connections cannot get",
            PinCause::SessionObject => "code that may leave a lock, cursor or temporary table",
            PinCause::Setting => "a setting that only the server knows",
            PinCause::UnknownState => "code with unknown effects on the session",
            PinCause::ProcessState => "a lasting change of the server process",
            PinCause::OwnParameters => "PGPOOL SET",
            PinCause::RawMode => "backend_clustering_mode = raw",
        };
        Some(with_detail(words, detail))
    }
}

fn with_detail(cause: &str, detail: &str) -> String {
    if detail.is_empty() { cause.to_owned() } else { format!("{cause} ({detail})") }
}
