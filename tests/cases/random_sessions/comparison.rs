//! Runs steps on two connections and compares the responses.

use std::fmt::Write;
use std::time::{Duration, Instant};

use super::generator::{Failure, Op, Step};
use crate::harness::ConnectTarget;
use crate::harness::client::Client;
use crate::harness::message::{Body, Message};

/// Changes in a database, by the cost of reverting them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Changes {
    None,
    Rows,
    Definitions,
}

impl Changes {
    /// Returns the effect of a command by its tag or text.
    fn of(command: &str) -> Changes {
        match command.split(' ').next().unwrap_or_default() {
            "INSERT" | "UPDATE" | "DELETE" | "MERGE" | "COPY" => Changes::Rows,
            "ALTER" | "CREATE" | "DROP" | "GRANT" | "REVOKE" => Changes::Definitions,
            _ => Changes::None,
        }
    }
}

/// One of the two compared connections.
pub(crate) struct Side {
    pub(crate) client: Client,
    pub(crate) state: char,
    pub(crate) changes: Changes,
    pub(crate) is_closed: bool,
    /// A `Step::Failure` has occurred in the transaction that was open at the start of the last step.
    has_met_failure: bool,
    target: ConnectTarget,
    /// Session for `Step::Elsewhere`.
    other: Option<Client>,
    /// Executes `Step::Failure`.
    pub(crate) fail: Option<Box<dyn Fn(Failure) + Send>>,
}

impl Side {
    pub(crate) fn new(target: &ConnectTarget, tables: &str) -> Side {
        let mut client = Client::connect(target);
        client.query(tables).succeeded();
        Side {
            client,
            state: 'I',
            changes: Changes::None,
            is_closed: false,
            has_met_failure: false,
            target: target.clone(),
            other: None,
            fail: None,
        }
    }

    /// Runs a step and returns the responses as text, without the parts that may differ.
    pub(crate) fn run(&mut self, step: &Step) -> Vec<String> {
        self.has_met_failure =
            self.state != 'I' && (self.has_met_failure || matches!(step, Step::Failure(_)));
        let mut words = Vec::new();
        match step {
            Step::Simple(sql) => {
                let text = self.encode(sql);
                self.client.message('Q', Body::default().bytes(&text));
                self.send();
                self.read_to(&mut words, "ZG");
                if words.last().is_some_and(|word| word.starts_with('G')) {
                    self.client.message('c', Body::default());
                    self.send();
                    self.read_to(&mut words, "Z");
                }
            }
            Step::CopyIn { extended, data, fail } => self.copy_in(*extended, data, *fail, &mut words),
            Step::Extended(ops) => self.extended(ops, &mut words),
            Step::Elsewhere(sql) => {
                let other = self.other.get_or_insert_with(|| Client::connect(&self.target));
                words.push(format!("{:?}", other.query(sql).error()));
                self.changes = self.changes.max(Changes::of(sql));
            }
            Step::Failure(failure) => {
                if let Some(fail) = &self.fail {
                    fail(*failure);
                }
                if self.state != 'I' && !failure.keeps_transaction() {
                    self.client.simple("ROLLBACK");
                    self.send();
                    let mut response = Vec::new();
                    self.read_to(&mut response, "Z");
                    // The session ends if it has lost its transaction, or state that cannot be restored.
                    words.extend(response.into_iter().filter(|word| word.starts_with("E VFATAL")));
                }
                words.push(self.state.to_string());
            }
        }
        let mut parameters: Vec<_> = self.client.parameters.iter().collect();
        parameters.sort();
        words.push(format!("{parameters:?}"));
        words
    }

    /// Returns the text as a C string in the encoding of the client.
    fn encode(&self, sql: &str) -> Vec<u8> {
        let encoding = self.client.parameters.get("client_encoding").map(String::as_str);
        let mut text = Vec::new();
        for letter in sql.chars() {
            match (encoding, letter) {
                (Some("LATIN1" | "WIN1252"), 'é') => text.push(0xe9),
                (Some("EUC_JP"), 'ソ') => text.extend(b"\xa5\xbd"),
                // The second byte is a backslash.
                (Some("SJIS"), 'ソ') => text.extend(b"\x83\x5c"),
                _ => text.extend(letter.to_string().bytes()),
            }
        }
        text.push(0);
        text
    }

    fn copy_in(&mut self, extended: bool, data: &str, fail: bool, words: &mut Vec<String>) {
        let copy = "COPY t FROM STDIN";
        if extended {
            // Separate names: if a later Bind used this statement by chance, the next messages would be taken
            // as data.
            self.client
                .close('S', "copy")
                .parse("copy", copy)
                .bind("copy", "copy", &[])
                .execute("copy", 0)
                .flush();
        } else {
            self.client.simple(copy);
        }
        self.send();
        self.read_to(words, if extended { "GE" } else { "GZ" });
        if words.last().is_some_and(|word| word.starts_with('G')) {
            self.client.message('d', Body::default().bytes(data.as_bytes()));
            if fail {
                self.client.message('f', Body::default().text("changed my mind"));
            } else {
                self.client.message('c', Body::default());
            }
        }
        if extended {
            self.client.sync();
            self.send();
            self.read_to(words, "Z");
        } else if !words.last().is_some_and(|word| word.starts_with('Z')) {
            self.send();
            self.read_to(words, "Z");
        }
    }

    fn extended(&mut self, ops: &[Op], words: &mut Vec<String>) {
        let mut waiting = 0;
        for op in ops {
            let text = match op {
                Op::Parse(_, sql) => self.encode(sql),
                _ => Vec::new(),
            };
            let client = &mut self.client;
            match op {
                Op::Parse(name, _) => client.message('P', Body::default().text(name).bytes(&text).int16(0)),
                Op::Bind(portal, statement, value) => client.bind(portal, statement, value.as_slice()),
                Op::Describe(kind, name) => client.describe(*kind, name),
                Op::Execute(portal, rows) => client.execute(portal, *rows),
                Op::Close(kind, name) => client.close(*kind, name),
                Op::Flush => client.flush(),
                Op::Sync => client.sync(),
            };
            match op {
                Op::Sync => waiting += 1,
                Op::Flush => {
                    self.send();
                    for _ in 0..std::mem::take(&mut waiting) {
                        self.read_to(words, "Z");
                    }
                }
                _ => {}
            }
        }
        self.send();
        for _ in 0..waiting {
            self.read_to(words, "Z");
        }
    }

    /// Ignores errors: a closed connection is noticed when the response is read.
    fn send(&mut self) {
        let _ = self.client.try_send();
    }

    /// Reads up to a message of one of these kinds.
    fn read_to(&mut self, words: &mut Vec<String>, kinds: &str) {
        loop {
            let message = match self.client.read() {
                Ok(message) => message,
                Err(error) => {
                    self.is_closed = true;
                    words.push(format!("{error}"));
                    return;
                }
            };
            if message.kind == 'S' {
                let text = message.text();
                let (name, value) = text.split_once('\0').unwrap();
                self.client.parameters.insert(name.to_owned(), value.to_owned());
                continue;
            }
            match message.kind {
                'Z' => self.state = message.body[0] as char,
                'C' => self.changes = self.changes.max(Changes::of(&message.text())),
                _ => {}
            }
            if message.kind == 'N' && message.report().message.contains("can only be used in transaction") {
                // A batch is not a transaction block before its second statement, which may be the first one on
                // its node.
                continue;
            }
            if message.kind == 'E' {
                // For a statement on a dropped table, a node that has the statement sends
                // ParameterDescription before the error; another node fails earlier.
                words.pop_if(|word| word.starts_with("t "));
            }
            words.push(self.word(&message));
            if kinds.contains(message.kind) {
                return;
            }
        }
    }

    fn word(&self, message: &Message) -> String {
        let body = &message.body;
        let text = match message.kind {
            'E' | 'N' => {
                let fields = body.split(|byte| *byte == 0).map(String::from_utf8_lossy);
                let same = fields.filter(|field| field.starts_with(['V', 'C', 'M', 'D', 'H', 'P']));
                same.collect::<Vec<_>>().join(" ").replace(&self.target.database, "database")
            }
            'A' => {
                let is_own = body[..4] == self.client.pid.to_be_bytes();
                format!("{} {}", if is_own { "own" } else { "other" }, String::from_utf8_lossy(&body[4..]))
            }
            'T' => {
                let columns = message.without_tables();
                columns.escape_ascii().to_string()
            }
            _ => body.escape_ascii().to_string(),
        };
        format!("{} {text}", message.kind)
    }
}

/// Runs steps until the responses differ. Returns the steps and the difference.
pub(crate) fn compare(
    [direct, through]: &mut [Side; 2],
    mut steps: impl FnMut(usize, char) -> Option<Step>,
    mut between: impl FnMut(char),
) -> (Vec<Step>, Option<String>) {
    let mut done = Vec::new();
    while let Some(step) = steps(done.len(), direct.state) {
        let (expected, got) = (direct.run(&step), through.run(&step));
        done.push(step);
        let is_defect = |line: &String| line.starts_with("E VFATAL CXX000") || line.contains("(XX000);");
        let has_failure = direct.has_met_failure;
        let is_lost = |line: &String| {
            (line.starts_with("E VFATAL C57P01") && line.contains("session has lost"))
                || (line.starts_with("E VFATAL C08006") && has_failure)
        };
        if expected.iter().chain(&got).any(is_defect) || got.iter().any(is_lost) {
            // A server defect ends one of the sessions. Which one depends on the statements before it on the same
            // connection. Only the session through pgbalancer ends if it loses a server that has its transaction, or
            // state that cannot be restored.
            direct.is_closed = true;
            break;
        }
        // A snapshot cannot move to the primary; `transaction_snapshots` tests this error.
        let needs_retry = |line: &String| line.contains("the snapshot of the transaction is on a standby");
        let step = &done[done.len() - 1];
        if expected != got && (is_avoided_error(step, &expected) || is_earlier_error(step, &expected, &got))
            || got.iter().any(needs_retry)
        {
            direct.is_closed = true;
            break;
        }
        // A transaction that has stayed on its standby gets that server's wording of 25006.
        let is_read_only_error = |(expected, got): (&String, &String)| {
            expected == got || [expected, got].iter().all(|it| it.starts_with("E VERROR C25006"))
        };
        let has_other_wording =
            has_failure && expected.len() == got.len() && expected.iter().zip(&got).all(is_read_only_error);
        if expected != got && !has_other_wording && !has_other_position(step, &expected, &got) {
            return (done, Some(difference(&expected, &got)));
        }
        between(direct.state);
    }
    (done, None)
}

/// True if the server's error depends on the use of one connection only.
fn is_avoided_error(step: &Step, expected: &[String]) -> bool {
    let has = |words: &[String], error: &str| words.iter().any(|word| word.starts_with(error));
    let changed_types = "E VERROR C0A000 Mcached plan must not change result type";
    // A portal on another node does not use the table.
    has(expected, "E VERROR C55006 Mcannot ALTER TABLE")
        // The client has not seen the types of a statement from PREPARE, so it can be prepared again.
        || (has(expected, changed_types) && format!("{step:?}").contains("EXECUTE"))
}

/// True if the responses differ only in ParseComplete and BindComplete right before an error. If a node cannot prepare the
/// statement of an EXECUTE within a batch, it reports the same error at the Parse of the EXECUTE.
fn is_earlier_error(step: &Step, expected: &[String], got: &[String]) -> bool {
    let is_error_after_bind = |at: &usize| matches!(&expected[*at..], [parsed, bound, error, ..] if parsed == "1 " && bound == "2 " && error.starts_with("E "));
    let is_rest_equal = |at: usize| [&expected[..at], &expected[at + 2..]].concat() == got;
    format!("{step:?}").contains("EXECUTE")
        && (0..expected.len()).filter(is_error_after_bind).any(is_rest_equal)
}

/// True if only the position of a missing table differs: a statement is prepared again without the text around its PREPARE.
fn has_other_position(step: &Step, expected: &[String], got: &[String]) -> bool {
    let without_position = |word: &String| {
        let is_missing = word.starts_with("E VERROR C42P01");
        word.trim_end_matches(|last: char| is_missing && last.is_ascii_digit()).to_owned()
    };
    format!("{step:?}").contains("EXECUTE")
        && expected.iter().map(without_position).eq(got.iter().map(without_position))
}

/// Describes the responses without their equal beginning and end.
fn difference(mut expected: &[String], mut got: &[String]) -> String {
    while let ([first, rest @ ..], [same, others @ ..]) = (expected, got)
        && first == same
    {
        (expected, got) = (rest, others);
    }
    while let ([rest @ .., last], [others @ .., same]) = (expected, got)
        && last == same
    {
        (expected, got) = (rest, others);
    }
    format!("expected: {expected:#?}\ngot: {got:#?}")
}

/// Removes steps as long as the comparison still fails.
pub(crate) fn shrink(
    mut steps: Vec<Step>,
    mut compare: impl FnMut(&[Step]) -> (Vec<Step>, Option<String>),
) -> (Vec<Step>, Option<String>) {
    let end = Instant::now() + Duration::from_secs(40);
    let mut part = steps.len() / 2;
    while part > 0 {
        let mut at = 0;
        while at < steps.len() && Instant::now() < end {
            let mut fewer = steps.clone();
            fewer.drain(at..(at + part).min(steps.len()));
            match compare(&fewer) {
                (failing, Some(_)) => steps = failing,
                _ => at += part,
            }
        }
        part /= 2;
    }
    compare(&steps)
}

/// Describes a difference with the steps before it.
pub(crate) fn describe(seed: u64, steps: &[Step], difference: &str) -> String {
    let mut story = String::new();
    for step in &steps[steps.len().saturating_sub(12)..] {
        writeln!(story, "    {step:?}").unwrap();
    }
    let count = steps.len();
    format!(
        "the session of seed {seed} differs after {count} steps, of which the last are\n{story}{difference}"
    )
}
