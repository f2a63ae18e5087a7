//! Severities of log records, ordered as thresholds of the server log.

/// Severity, ordered as in `log_min_messages`: LOG is written at `warning`, as in PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Level {
    /// Most detailed debug level.
    Debug5,
    /// See Debug5.
    Debug4,
    /// See Debug5.
    Debug3,
    /// See Debug5.
    Debug2,
    /// Least detailed debug level.
    Debug1,
    /// Information that the user requested.
    Info,
    /// Information that may help the user.
    Notice,
    /// Likely a problem.
    Warning,
    /// A command failed.
    Error,
    /// Information for operators.
    Log,
    /// A session or the program terminates.
    Fatal,
    /// All sessions terminate.
    Panic,
}

impl Level {
    /// All levels in ascending order.
    pub(super) const ALL: [Level; 12] = [
        Level::Debug5,
        Level::Debug4,
        Level::Debug3,
        Level::Debug2,
        Level::Debug1,
        Level::Info,
        Level::Notice,
        Level::Warning,
        Level::Error,
        Level::Log,
        Level::Fatal,
        Level::Panic,
    ];

    /// Label in a log line: `DEBUG` for all debug levels, as in PostgreSQL.
    pub fn label(self) -> &'static str {
        match self {
            Level::Debug5 | Level::Debug4 | Level::Debug3 | Level::Debug2 | Level::Debug1 => "DEBUG",
            other => other.name(),
        }
    }

    /// Name in settings.
    pub fn name(self) -> &'static str {
        match self {
            Level::Debug5 => "DEBUG5",
            Level::Debug4 => "DEBUG4",
            Level::Debug3 => "DEBUG3",
            Level::Debug2 => "DEBUG2",
            Level::Debug1 => "DEBUG1",
            Level::Info => "INFO",
            Level::Notice => "NOTICE",
            Level::Warning => "WARNING",
            Level::Error => "ERROR",
            Level::Log => "LOG",
            Level::Fatal => "FATAL",
            Level::Panic => "PANIC",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_written_up_to_error_but_not_at_fatal() {
        for min in [Level::Debug5, Level::Info, Level::Warning, Level::Error, Level::Log] {
            assert!(Level::Log >= min, "{min:?}");
        }
        assert!(Level::Log < Level::Fatal);
        assert!(Level::Notice < Level::Warning);
    }
}
