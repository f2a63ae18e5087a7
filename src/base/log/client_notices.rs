//! Collects the records of a session that its client gets as notices (`client_min_messages`).

use std::cell::{Cell, RefCell};

use super::{Level, Line, has_client};

/// Largest number of records kept for a client.
const MAX_NOTICES: usize = 100;

/// A record for the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientNotice {
    /// Its severity.
    pub level: Level,
    /// Its text.
    pub text: String,
    /// Its DETAIL.
    pub detail: Option<String>,
    /// Its HINT.
    pub hint: Option<String>,
}

thread_local! {
    /// Checked after each step of a session, so it must be cheap to read.
    static HAS_NOTICES: Cell<bool> = const { Cell::new(false) };
    static NOTICES: RefCell<Vec<ClientNotice>> = const { RefCell::new(Vec::new()) };
}

/// True if [`take_client_notices`] would return records.
pub fn has_client_notices() -> bool {
    HAS_NOTICES.get()
}

/// Returns the records for the client of this thread since the last call.
pub fn take_client_notices() -> Vec<ClientNotice> {
    HAS_NOTICES.set(false);
    NOTICES.take()
}

pub(super) fn collect_notice(line: &Line) {
    if !has_client() {
        return;
    }
    let labelled = |label| line.more.iter().find(|(name, _)| *name == label).map(|(_, text)| text.clone());
    let record = ClientNotice {
        level: line.level,
        text: line.text.clone(),
        detail: labelled("DETAIL"),
        hint: labelled("HINT"),
    };
    NOTICES.with_borrow_mut(|notices| {
        if notices.len() < MAX_NOTICES {
            notices.push(record);
        }
    });
    HAS_NOTICES.set(true);
}

impl Level {
    /// True if a client with `client_min_messages = min` gets records of this severity as notices.
    ///
    /// Errors reach the client in other ways. The order differs from the log: LOG ranks below INFO.
    pub(super) fn reaches_client(self, min: Level) -> bool {
        let rank = |level: Level| match level {
            Level::Log => Level::Info as u8 * 2 - 1,
            other => other as u8 * 2,
        };
        match self {
            Level::Error | Level::Fatal | Level::Panic => false,
            Level::Info => true,
            level => rank(level) >= rank(min),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::super::{Client, set_client};
    use super::*;

    #[test]
    fn log_ranks_below_info_for_a_client() {
        for (level, min, reaches) in [
            (Level::Log, Level::Notice, false),
            (Level::Log, Level::Info, false),
            (Level::Log, Level::Log, true),
            (Level::Log, Level::Debug1, true),
            (Level::Debug1, Level::Log, false),
            (Level::Info, Level::Error, true),
            (Level::Notice, Level::Notice, true),
            (Level::Notice, Level::Warning, false),
            (Level::Warning, Level::Error, false),
            (Level::Warning, Level::Debug5, true),
            (Level::Error, Level::Debug5, false),
        ] {
            assert_eq!(level.reaches_client(min), reaches, "{level:?} {min:?}");
        }
    }

    #[test]
    fn only_records_of_a_client_are_collected() {
        let line = || Line::new(Level::Warning, "w").detail("d");
        collect_notice(&line());
        assert_eq!(take_client_notices(), []);
        set_client(Some(Rc::new(Client::default())));
        for _ in 0..MAX_NOTICES + 5 {
            collect_notice(&line());
        }
        set_client(None);
        let heard = take_client_notices();
        assert_eq!((heard.len(), heard[0].detail.as_deref()), (MAX_NOTICES, Some("d")));
        assert_eq!(take_client_notices(), []);
    }
}
