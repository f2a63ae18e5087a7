//! The log of a PostgreSQL server. The servers log every statement (see scripts/cluster).

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;

pub(crate) struct NodeLog {
    path: PathBuf,
}

/// A position in a log. Later entries are caused by the test.
#[derive(Clone, Copy)]
pub(crate) struct LogPosition(u64);

#[derive(Debug, Clone)]
pub(crate) struct Entry {
    /// Text after `statement: ` or `execute NAME: `; for other lines the whole message.
    pub(crate) text: String,
    pub(crate) is_statement: bool,
    application: String,
}

impl NodeLog {
    pub(crate) fn new(path: PathBuf) -> NodeLog {
        NodeLog { path }
    }

    /// Returns the whole log, with the output of commands that the server has run.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.path).unwrap()).into_owned()
    }

    pub(crate) fn position(&self) -> LogPosition {
        LogPosition(std::fs::metadata(&self.path).unwrap().len())
    }

    /// Returns all entries from sessions of this database.
    pub(crate) fn entries(&self, since: LogPosition, database: &str) -> Vec<Entry> {
        let mut file = File::open(&self.path).unwrap();
        file.seek(SeekFrom::Start(since.0)).unwrap();
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).unwrap();
        let text = String::from_utf8_lossy(&bytes);
        let mut entries: Vec<(String, Entry)> = Vec::new();
        for line in text.lines() {
            // Continuation lines of a statement begin with a tab.
            match (line.strip_prefix('\t'), entries.last_mut()) {
                (Some(more), Some((_, entry))) => {
                    entry.text.push('\n');
                    entry.text.push_str(more);
                }
                _ => entries.extend(parse(line)),
            }
        }
        entries.retain(|(of, _)| of == database);
        entries.into_iter().map(|(_, entry)| entry).collect()
    }

    /// Returns the statements from sessions of this database, in order.
    pub(crate) fn statements(&self, since: LogPosition, database: &str) -> Vec<String> {
        let entries = self.entries(since, database).into_iter();
        entries.filter(|entry| entry.is_statement).map(|entry| entry.text).collect()
    }

    /// As `statements`, for the sessions with this `application_name`.
    pub(crate) fn statements_of(&self, since: LogPosition, database: &str, application: &str) -> Vec<String> {
        let entries = self.entries(since, database).into_iter();
        entries.filter(|it| it.is_statement && it.application == application).map(|it| it.text).collect()
    }
}

/// Parses `TIME|PID|USER|DATABASE|APPLICATION|LEVEL:  MESSAGE`.
fn parse(line: &str) -> Option<(String, Entry)> {
    let mut fields = line.splitn(6, '|');
    let (_time, _pid, _user) = (fields.next()?, fields.next()?, fields.next()?);
    let (database, application) = (fields.next()?, fields.next()?);
    let (level, message) = fields.next()?.split_once(":  ")?;
    let statement = (level == "LOG").then(|| statement(message)).flatten();
    let entry = Entry {
        text: statement.unwrap_or(message).to_owned(),
        is_statement: statement.is_some(),
        application: application.to_owned(),
    };
    Some((database.to_owned(), entry))
}

fn statement(message: &str) -> Option<&str> {
    if let Some(text) = message.strip_prefix("statement: ") {
        return Some(text);
    }
    message.strip_prefix("execute ")?.split_once(": ").map(|(_, text)| text)
}

#[test]
fn statements_are_read_with_continuation_lines() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let text = "2026-01-01 00:00:00.000 UTC|7|bob|db|psql|LOG:  statement: SELECT 1,\n\t2\n\
        2026-01-01 00:00:00.000 UTC|7|bob|db|psql|LOG:  execute <unnamed>: SELECT $1\n\
        2026-01-01 00:00:00.000 UTC|7|bob|db|psql|DETAIL:  parameters: $1 = 'a'\n\
        2026-01-01 00:00:00.000 UTC|8|bob|other|psql|LOG:  statement: SELECT 3\n";
    std::fs::write(&path, text).unwrap();
    let log = NodeLog::new(path);
    assert_eq!(log.statements(LogPosition(0), "db"), ["SELECT 1,\n2", "SELECT $1"]);
    assert_eq!(log.entries(LogPosition(0), "db").len(), 3);
}
