//! Compares random sessions through pgbalancer with the same sessions on PostgreSQL itself.
//!
//! Each step runs on a connection to the primary and, in a separate database, through pgbalancer; the
//! responses must be equal message by message. `RANDOM_SESSIONS_SEED=n` runs session n, `RANDOM_SESSIONS=n`
//! runs n sessions from there on, and `RANDOM_SESSIONS_SHRINK=1` removes steps as long as the comparison
//! still fails.

use std::fmt::Write;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::upgrade::UpgradeFixture;
use crate::harness::balancer::Conf;
use crate::harness::client::Client;
use crate::harness::insert_partner::{EVENTS, InsertPartner};
use crate::harness::message::{Body, Message};
use crate::harness::recording_proxy::RecordingProxy;
use crate::harness::seeds::number;
use crate::harness::{Balancer, Cluster, ConnectTarget, shared_with_tls, wait};

/// Start of the `application_name` of the other clients.
const OTHER_NAME: &str = "other client";

const STEPS: usize = 300;
const SESSIONS: u64 = 12;

/// Run at the start of every session.
const TABLES: &str = "DROP TABLE IF EXISTS t; CREATE TABLE t (id int PRIMARY KEY, v text);
    INSERT INTO t SELECT n, 'v' || n FROM generate_series(1, 6) n; GRANT ALL ON t TO alice; DELETE FROM events";

const FUNCTIONS: &str = "CREATE FUNCTION say(text) RETURNS text LANGUAGE plpgsql STABLE
    AS 'BEGIN RAISE NOTICE ''%'', $1; RETURN $1; END';
    CREATE FUNCTION shout(text) RETURNS text LANGUAGE plpgsql AS 'BEGIN RAISE WARNING ''%'', $1; RETURN $1; END'";

const READS: &[&str] = &[
    "SELECT id, v FROM t ORDER BY id LIMIT 4",
    "SELECT count(*), max(v) FROM t",
    // A connection on which the parameter was ever set returns '' instead of NULL.
    "SELECT nullif(current_setting('app.a', true), ''), nullif(current_setting('app.b', true), '')",
    "SELECT current_setting('search_path'), current_setting('work_mem'), current_setting('TimeZone'), current_user",
    "SHOW TimeZone",
    "SHOW transaction_isolation",
    "SHOW application_name",
    "SELECT g, repeat('x', g) FROM generate_series(1, 5) g",
    "VALUES (1, 'a'), (2, NULL)",
    "SELECT 1 WHERE false",
    "SELECT timestamptz '2020-01-01 00:00+00'",
    "SELECT say('a stable function')",
    "SELECT shout('a volatile function')",
    "SELECT id FROM t ORDER BY id FOR UPDATE",
    "COPY t TO STDOUT",
    "COPY (SELECT id FROM t ORDER BY id) TO STDOUT",
    "SELECT * FROM tmp ORDER BY 1",
    "EXPLAIN (COSTS OFF) SELECT * FROM t",
];

const ERRORS: &[&str] = &[
    "SELCT 1",
    "SELECT 1/0",
    "SELECT 10 / (4 - g) FROM generate_series(1, 6) g",
    "SELECT * FROM missing",
    "SELECT no_such_function(1)",
    "INSERT INTO t VALUES (1, 'twice'), (1, 'twice')",
    "SELECT 'a'::int",
    "ROLLBACK TO nowhere",
    "EXECUTE nothing",
    "DEALLOCATE nothing",
    "SET TimeZone = 'Mars/Olympus'",
];

const WRITES: &[&str] = &[
    "INSERT INTO t SELECT coalesce(max(id), 0) + 1, 'new' FROM t RETURNING id",
    "UPDATE t SET v = v || 'u' WHERE id % 2 = 0",
    "DELETE FROM t WHERE id > 7",
    "INSERT INTO t VALUES (3, 'three') ON CONFLICT (id) DO UPDATE SET v = 'three again'",
    "WITH w AS (UPDATE t SET v = 'w' WHERE id = 5 RETURNING id) SELECT * FROM w",
    "CREATE TEMP TABLE tmp (a int)",
    "INSERT INTO tmp VALUES (1), (2)",
    "DROP TABLE IF EXISTS tmp",
    "LOCK TABLE t IN ACCESS SHARE MODE",
    "DO 'BEGIN RAISE NOTICE ''hello''; END'",
    "DECLARE c CURSOR WITH HOLD FOR SELECT id FROM t ORDER BY id",
    "FETCH 2 FROM c",
    "CLOSE c",
    "LISTEN channel",
    "UNLISTEN *",
    "NOTIFY channel, 'payload'",
    "LISTEN channel; LISTEN other",
    "UNLISTEN other",
    "SELECT pg_notify('other', v) FROM t WHERE id < 3 ORDER BY id",
];

const BEGINS: &[&str] = &[
    "BEGIN",
    "BEGIN",
    "START TRANSACTION READ ONLY",
    "BEGIN ISOLATION LEVEL REPEATABLE READ",
    "BEGIN ISOLATION LEVEL SERIALIZABLE",
];

const ENDS: &[&str] = &["COMMIT", "COMMIT", "ROLLBACK", "ROLLBACK", "COMMIT AND CHAIN", "ROLLBACK AND CHAIN"];

const INSIDE: &[&str] = &[
    "SAVEPOINT a",
    "SAVEPOINT b",
    "ROLLBACK TO a",
    "ROLLBACK TO b",
    "RELEASE a",
    "SET LOCAL app.a = 'local'",
    "SET LOCAL TimeZone = 'Asia/Tokyo'",
    "SET TRANSACTION READ ONLY",
];

const SETTINGS: &[&str] = &[
    "SET app.a = 'one'",
    "SET app.a TO 'two'",
    "SET app.b = 'it''s'",
    "RESET app.a",
    "SET TimeZone = 'Europe/Paris'",
    "SET TIME ZONE 'America/Lima'",
    "SET DateStyle = 'German'",
    "SET work_mem = '5MB'",
    "SET search_path = public, pg_catalog",
    "SET application_name = 'somebody'",
    "SET client_min_messages = 'error'",
    "SET ROLE alice",
    "RESET ROLE",
    "SET SESSION AUTHORIZATION alice",
    "RESET SESSION AUTHORIZATION",
    "RESET ALL",
    "DISCARD ALL",
    "DISCARD TEMP",
    "DISCARD PLANS",
];

const PREPARED: &[&str] = &[
    "PREPARE q1 AS SELECT id FROM t ORDER BY id LIMIT 2",
    "PREPARE q1 (int) AS SELECT $1 + 1",
    "PREPARE q2 AS UPDATE t SET v = 'q2' WHERE id = 2",
    "PREPARE q2 AS SELECT * FROM missing",
    "EXECUTE q1",
    "EXECUTE q1",
    "EXECUTE q1 (7)",
    "EXECUTE q2",
    "EXECUTE s1",
    "DEALLOCATE q1",
    "DEALLOCATE q2",
    "DEALLOCATE s1",
    "DEALLOCATE ALL",
];

const EMPTY: &[&str] = &["", ";", "-- nothing"];

/// Statements with one parameter.
const WITH_VALUE: &[&str] = &[
    "SELECT v FROM t WHERE id = $1::int",
    "SELECT 12 / $1::int",
    "UPDATE t SET v = 'p' WHERE id = $1::int RETURNING v",
    "SELECT g FROM generate_series(1, $1::int) g",
];

/// Reads that need no transaction on a server. The last one fails if its parameter is 0.
const PLAIN_READS: &[&str] = &[
    "SELECT * FROM events WHERE v <> 'partner' ORDER BY id, v",
    "SELECT count(*) FROM events WHERE v = $1",
    "SELECT v FROM t WHERE id = $1",
    "SELECT 12 / (id - 1 + $1) FROM t WHERE id < 3 ORDER BY id DESC",
];

/// Inserts that may share a batch. The last two can violate constraints.
const PLAIN_INSERTS: &[&str] = &[
    "INSERT INTO events (v) VALUES ('é')",
    "INSERT INTO events (v) VALUES ('v' || $1) RETURNING *",
    "INSERT INTO events (v) VALUES ('a'), ('b') RETURNING v, day -- comment",
    "INSERT INTO events (v) VALUES ($1) RETURNING v",
    "INSERT INTO events VALUES ($1, 'key');",
];

/// Statements of which the sessions consist.
pub(crate) struct Vocabulary {
    pub(crate) reads: &'static [&'static str],
    pub(crate) errors: &'static [&'static str],
    pub(crate) writes: &'static [&'static str],
    pub(crate) begins: &'static [&'static str],
    pub(crate) inside: &'static [&'static str],
    pub(crate) settings: &'static [&'static str],
    pub(crate) prepared: &'static [&'static str],
    /// Statements with one parameter.
    pub(crate) with_value: &'static [&'static str],
}

static VOCABULARY: Vocabulary = Vocabulary {
    reads: READS,
    errors: ERRORS,
    writes: WRITES,
    begins: BEGINS,
    inside: INSIDE,
    settings: SETTINGS,
    prepared: PREPARED,
    with_value: WITH_VALUE,
};

/// Messages that the client sends before it reads the responses, or an event outside of the session.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Simple(String),
    /// Sends COPY data when the server asks for it, then CopyDone, or CopyFail if `fail` is set.
    CopyIn {
        extended: bool,
        data: &'static str,
        fail: bool,
    },
    /// Messages of the extended protocol; each Sync is answered.
    Extended(Vec<Op>),
    /// Another session runs this text.
    Elsewhere(&'static str),
    /// A node fails. An open transaction is rolled back.
    Failure(Failure),
}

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

/// Failure of a node behind pgbalancer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Failure {
    /// An operator detaches the standby.
    Detach,
    /// The server crashes, and is started again.
    Crash(usize),
}

#[derive(Clone, Debug)]
pub(crate) enum Op {
    Parse(&'static str, String),
    Bind(&'static str, &'static str, Option<&'static str>),
    Describe(char, &'static str),
    Execute(&'static str, i32),
    Close(char, &'static str),
    /// Sends a Flush, and reads the responses to all earlier Syncs before the client continues.
    Flush,
    Sync,
}

/// xorshift64*.
pub(crate) struct Random {
    state: u64,
    words: &'static Vocabulary,
    /// The next results of `plain_step`, the first one at the end.
    planned: Vec<Step>,
}

impl Random {
    pub(crate) fn new(seed: u64, words: &'static Vocabulary) -> Random {
        Random { state: seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1, words, planned: Vec::new() }
    }

    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.state ^= self.state >> 12;
        self.state ^= self.state << 25;
        self.state ^= self.state >> 27;
        (self.state.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33) as usize % limit
    }

    pub(crate) fn one<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())]
    }

    /// Returns a statement that mostly suits the transaction state.
    pub(crate) fn sql(&mut self, state: char) -> &'static str {
        let words = self.words;
        let kinds: &[(usize, &[&str])] = match state {
            'E' => &[
                (4, ENDS),
                (3, words.inside),
                (2, words.reads),
                (1, words.writes),
                (1, words.prepared),
                (1, words.settings),
            ],
            'T' => &[
                (9, words.reads),
                (4, words.writes),
                (4, words.inside),
                (3, words.settings),
                (3, words.prepared),
                (2, words.errors),
                (3, ENDS),
                (1, &["BEGIN"]),
            ],
            _ => &[
                (9, words.reads),
                (4, words.writes),
                (4, words.settings),
                (4, words.prepared),
                (2, words.errors),
                (4, words.begins),
                (1, ENDS),
                (1, words.inside),
                (1, EMPTY),
            ],
        };
        let mut at = self.below(kinds.iter().map(|(weight, _)| weight).sum());
        for (weight, texts) in kinds {
            if at < *weight {
                return self.one(texts);
            }
            at -= weight;
        }
        unreachable!()
    }

    pub(crate) fn step(&mut self, state: char) -> Step {
        match self.below(20) {
            0..10 => Step::Simple(self.sql(state).to_owned()),
            10 => {
                let several: Vec<&str> = (0..=self.below(3) + 1).map(|_| self.sql(state)).collect();
                Step::Simple(several.join("; "))
            }
            11 => Step::CopyIn {
                extended: self.below(2) == 0,
                data: self.one(&["101\ta\n102\tb\n", "1\ttwice\n", "no number\tx\n"]),
                fail: self.below(4) == 0,
            },
            _ => {
                let mut ops = Vec::new();
                for _ in 0..=self.below(3) {
                    self.batch(state, &mut ops);
                }
                Step::Extended(ops)
            }
        }
    }

    /// Returns a single statement, as drivers send it. Most keep a transaction late, or may share a batch.
    pub(crate) fn plain_step(&mut self, state: char) -> Step {
        if let Some(step) = self.planned.pop().filter(|_| state == 'I') {
            return step;
        }
        let texts = match (state, self.below(10)) {
            ('I', 0..5) => self.words.begins,
            ('I', 5..9) | (_, 0) => PLAIN_INSERTS,
            ('T', 1..3) | ('E', 1..7) => ENDS,
            _ => PLAIN_READS,
        };
        let mut sql = self.one(texts).to_owned();
        let name = self.one(&[None, Some(""), Some(if state == 'E' { "" } else { "s3" })]);
        if state == 'I' && texts == PLAIN_INSERTS {
            // A text is batched only after a success, and not after a failure.
            write!(sql, " /* {} */", self.below(1000)).unwrap();
            self.planned = (0..3).map(|_| self.execution(&sql, name)).collect();
        }
        match (self.execution(&sql, name), name) {
            (Step::Extended(ops), Some(name @ "s3")) => {
                let prepare =
                    vec![Op::Close('S', name), Op::Parse(name, sql), Op::Describe('S', name), Op::Sync];
                Step::Extended([prepare, ops].concat())
            }
            (step, _) => step,
        }
    }

    /// Runs a statement with a random value. `name`: that of the prepared statement; `None`: a simple query.
    fn execution(&mut self, sql: &str, name: Option<&'static str>) -> Step {
        let value = self.one(&["0", "1", "2", "3", "4"]);
        let Some(name) = name else { return Step::Simple(sql.replace("$1", &format!("'{value}'"))) };
        let mut ops = Vec::from_iter(name.is_empty().then(|| Op::Parse("", sql.to_owned())));
        ops.push(Op::Bind("", name, sql.contains("$1").then_some(value)));
        ops.extend((self.below(2) == 0).then_some(Op::Describe('P', "")));
        ops.extend([Op::Execute("", self.one(&[0, 0, 0, 1])), Op::Sync]);
        Step::Extended(ops)
    }

    fn batch(&mut self, state: char, ops: &mut Vec<Op>) {
        for _ in 0..=self.below(3) {
            let (statement, portal) = (self.one(&["", "", "s1", "s2"]), self.one(&["", "", "p1"]));
            let rows = self.one(&[0, 0, 0, 1, 2]);
            // A batch that moves to the primary loses the portals of the former node: use each only where it
            // is bound.
            if !portal.is_empty() {
                ops.push(Op::Close('P', portal));
            }
            match self.below(11) {
                0..6 => {
                    if !statement.is_empty() && self.below(3) > 0 {
                        ops.push(Op::Close('S', statement));
                    }
                    let (sql, value) = match self.below(4) {
                        0 => (self.one(self.words.with_value), Some(self.one(&["0", "2", "4"]))),
                        _ => (self.sql(state), None),
                    };
                    // DISCARD ALL fails after other statements, and those may have run on another node.
                    let sql = match sql {
                        "DISCARD ALL" => "DISCARD PLANS",
                        // The statement names are free only at the end of the batch.
                        "DEALLOCATE ALL" | "DEALLOCATE s1" => "DEALLOCATE q1",
                        _ if self.words.begins.contains(&sql) => "BEGIN",
                        // The result of Describe depends on when the statement was parsed.
                        _ if sql.starts_with("EXECUTE") && !statement.is_empty() => "SHOW DateStyle",
                        // PostgreSQL crashes when it describes a FETCH from a cursor that has been closed
                        // since.
                        _ if sql.starts_with("FETCH") && !statement.is_empty() => "SHOW DateStyle",
                        _ => sql,
                    };
                    ops.push(Op::Parse(statement, sql.to_owned()));
                    ops.push(Op::Bind(portal, statement, value));
                    if self.below(2) == 0 {
                        ops.push(Op::Describe('P', portal));
                    }
                    ops.push(Op::Execute(portal, rows));
                    if rows > 0 && self.below(2) == 0 {
                        ops.push(Op::Execute(portal, 0));
                    }
                }
                6 => ops.push(Op::Parse(statement, self.one(self.words.reads).to_owned())),
                // The content of the unnamed statement after an error depends on the node.
                7 => {
                    let describe = Op::Describe('S', self.one(&["s1", "s2"]));
                    match state {
                        'I' => ops.push(describe),
                        // The node on which the transaction failed can describe only statements that it
                        // already has. A single server would not raise this error, so it must not cause other
                        // messages to be skipped.
                        _ => ops.extend([Op::Sync, describe, Op::Sync]),
                    }
                }
                8 | 9 => {
                    ops.push(Op::Bind(portal, self.one(&["s1", "s2"]), None));
                    ops.push(Op::Execute(portal, rows));
                }
                _ => ops.push(Op::Close(self.one(&['S', 'P']), self.one(&["s1", "s2", "p1", ""]))),
            }
        }
        if self.below(5) == 0 && matches!(ops.last(), Some(Op::Execute(..))) {
            ops.push(Op::Flush);
        }
        ops.push(Op::Sync);
    }
}

/// One of the two compared connections.
pub(crate) struct Side {
    pub(crate) client: Client,
    pub(crate) state: char,
    pub(crate) changes: Changes,
    pub(crate) is_closed: bool,
    target: ConnectTarget,
    /// Session for `Step::Elsewhere`.
    other: Option<Client>,
    /// Executes `Step::Failure`.
    pub(crate) fail: Option<Box<dyn Fn(Failure) + Send>>,
    pub(crate) partner: Option<InsertPartner>,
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
            target: target.clone(),
            other: None,
            fail: None,
            partner: None,
        }
    }

    /// Runs a step and returns the responses as text, without the parts that may differ.
    pub(crate) fn run(&mut self, step: &Step) -> Vec<String> {
        if let Some(partner) = &mut self.partner
            && self.state == 'I'
            && ["INTO events", "s3"].iter().any(|word| format!("{step:?}").contains(word))
        {
            partner.queue_insert(matches!(step, Step::Simple(_)));
        }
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
                if self.state != 'I' {
                    self.client.simple("ROLLBACK");
                    self.send();
                    let mut response = Vec::new();
                    self.read_to(&mut response, "Z");
                    // The session ends if its state cannot be restored.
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

    fn read_to(&mut self, words: &mut Vec<String>, kinds: &str) {
        let (begin, failed) = (words.len(), self.state == 'E');
        self.read_all_to(words, kinds);
        if failed {
            // The failed node may know fewer statements and portals, and so report another error.
            let mut at = 0;
            words.retain(|word| {
                at += 1;
                at <= begin || word.starts_with(['C', 'Z']) || word.starts_with("E VFATAL")
            });
        }
    }

    fn read_all_to(&mut self, words: &mut Vec<String>, kinds: &str) {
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

/// Waits until the standbys have replayed all commits of the primary.
struct StandbyReplay {
    clients: Vec<Client>,
    written: String,
}

impl StandbyReplay {
    fn new(cluster: &Cluster) -> StandbyReplay {
        let connect = |id| Client::connect(&cluster.target(id, "postgres"));
        StandbyReplay { clients: (0..cluster.nodes.len()).map(connect).collect(), written: String::new() }
    }

    fn wait(&mut self) {
        let [primary, standbys @ ..] = self.clients.as_mut_slice() else { return };
        let written = primary.query_value("SELECT pg_current_wal_flush_lsn()");
        if written == self.written {
            return;
        }
        let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{written}'");
        for standby in standbys {
            wait::until_true("a standby to catch up", || standby.query_value(&replayed) == "t");
        }
        self.written = written;
    }
}

/// Other clients, which share server connections with the tested session in transaction pooling.
struct OtherClients {
    /// Each with the number of its unanswered requests.
    clients: Vec<(Client, usize)>,
    /// There are fewer connections than clients, so they may wait for the tested session.
    may_wait: bool,
    random: Random,
}

impl OtherClients {
    /// Statements with effects that must not be visible to the next session on the connection.
    const DO: &[&str] = &[
        "SELECT 1",
        "SELECT 1",
        "SET app.a = 'neighbour'",
        "SET TimeZone = 'Asia/Tokyo'",
        "SET search_path = pg_catalog",
        "SET ROLE alice",
        "RESET ALL",
        "DISCARD ALL",
        "PREPARE q1 AS SELECT 'neighbour'",
        "PREPARE q2 AS SELECT 'neighbour'",
        "DEALLOCATE ALL",
        "LISTEN channel",
        "UNLISTEN *",
        "BEGIN; SELECT 1",
        "BEGIN",
        "ROLLBACK",
        "SELECT 1/0",
    ];

    fn run_random_statements(&mut self) {
        for _ in 0..self.random.below(3).min(self.clients.len()) {
            let at = self.random.below(self.clients.len());
            let (client, unanswered) = &mut self.clients[at];
            while *unanswered > 0 && client.has_unread_data() {
                // A notification arrives also while the request waits for the connection of the tested session.
                *unanswered -= usize::from(client.read().unwrap().kind == 'Z');
            }
            if *unanswered > 0 {
                continue;
            }
            if self.random.below(3) == 0 {
                let (name, sql) =
                    (self.random.one(&["", "s1", "s2"]), self.random.one(&["SELECT 1", "SELECT 2"]));
                client.close('S', name).parse(name, sql).bind("", name, &[]).execute("", 0).sync();
            } else {
                let sql = self.random.one(Self::DO);
                client.simple(sql);
                if self.may_wait && sql.starts_with("BEGIN") {
                    client.simple("ROLLBACK");
                    *unanswered += 1;
                }
            }
            client.send();
            *unanswered += 1;
            if !self.may_wait {
                Self::read_answer(client, unanswered);
            }
        }
    }

    fn read_answer(client: &mut Client, unanswered: &mut usize) {
        client.read_until('Z');
        *unanswered -= 1;
    }

    /// Checks that all are served under their own names, while the others are idle.
    fn check_progress(&mut self) {
        for (number, (client, unanswered)) in self.clients.iter_mut().enumerate() {
            while *unanswered > 0 {
                Self::read_answer(client, unanswered);
            }
            client.query("ROLLBACK").succeeded();
            assert_eq!(client.query_value("SHOW application_name"), format!("{OTHER_NAME} {number}"));
        }
    }
}

/// Events between the steps that the tested session must not notice.
struct Disturbances<'a> {
    program: &'a UpgradeFixture,
    target: &'a ConnectTarget,
    /// The death of a worker may then break a session that it relays for.
    has_tls: bool,
    step: usize,
}

impl Disturbances<'_> {
    const UPGRADE_STEP: usize = STEPS * 2 / 3;

    fn cause_next(&mut self, others: &OtherClients) {
        self.step += 1;
        match self.step {
            Self::UPGRADE_STEP => _ = self.program.upgrade(),
            step if step % 10 == 0 => {
                // Their last connection may be that of the tested session now.
                let idle = others.clients.iter().filter(|(_, unanswered)| *unanswered == 0);
                idle.for_each(|(client, _)| client.cancel());
            }
            step if step % 70 == 5 => self.program.balancer.reload(),
            step if step % 70 == 35 && step < Self::UPGRADE_STEP && !self.has_tls => self.kill_other_worker(),
            _ => {}
        }
    }

    /// Kills a worker while its only client wants a connection.
    fn kill_other_worker(&self) {
        let mut victim = Client::connect(self.target);
        let worker = self.program.balancer.worker_of(&victim);
        let workers = victim.query("SHOW POOL_SESSIONS").succeeded().column("pool_pid");
        if workers.iter().filter(|pid| **pid == worker.to_string()).count() == 1 {
            victim.simple("SET app.a = 'victim'; SELECT 1").send();
            kill(Pid::from_raw(worker), Signal::SIGKILL).unwrap();
            self.program.balancer.wait_log(&format!("child process with pid: {worker} was terminated"));
        }
    }
}

/// Parameters that select code paths. Within a step, standbys may lag behind, so `read_after_write` is never off.
const PARAMETERS: &[(&str, &[&str])] = &[
    ("read_after_write", &["session", "strict", "global"]),
    ("statement_level_load_balance", &["on", "off"]),
    ("load_balance_mode", &["on", "on", "on", "off"]),
    ("disable_load_balance_on_write", &["transaction", "transaction", "trans_transaction", "always"]),
    ("log_per_node_statement", &["off", "off", "on"]),
    ("pool_concurrency", &["0", "1", "1", "4", "-1"]),
    ("num_init_children", &["1", "1", "1", "2"]),
];

/// Values of `pool_mode` and `default_pool_size`, which the seeds use in turn.
const POOLS: [(&str, usize); 6] = [
    ("session", 5),
    ("transaction", 1),
    ("transaction", 2),
    ("session", 5),
    ("transaction", 5),
    ("reads", 5),
];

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
        let is_lost =
            |line: &String| line.starts_with("E VFATAL C57P01") && line.contains("session has lost");
        if expected.iter().chain(&got).any(is_defect) || got.iter().any(is_lost) {
            // A server defect ends one of the sessions. Which one depends on the statements before it on the same
            // connection. Only the session through pgbalancer ends if a server with state that cannot be restored
            // crashes.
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
        if expected != got && !has_other_position(step, &expected, &got) {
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

#[test]
fn random_sessions_get_what_a_direct_connection_gets() {
    let cluster = shared_with_tls();
    let databases = ["random_direct", "random_through"].map(|topic| {
        let database = cluster.database(topic);
        cluster.prepare(&database, FUNCTIONS);
        cluster.prepare(&database, EVENTS);
        database
    });
    let first = number("RANDOM_SESSIONS_SEED");
    let count = number("RANDOM_SESSIONS").unwrap_or(if first.is_some() { 1 } else { SESSIONS });
    let first = first.unwrap_or(1);
    let mut replay = StandbyReplay::new(cluster);
    let mut failed = Vec::new();
    for seed in first..first + count {
        let mut random = Random::new(!seed, &VOCABULARY);
        let (mode, size) = POOLS[seed as usize % POOLS.len()];
        let conf = Conf::of(cluster).set("pool_mode", mode).set("default_pool_size", &size.to_string());
        let conf = PARAMETERS.iter().fold(conf, |conf, (name, values)| conf.set(name, random.one(values)));
        // The answers must be the same on every node, so the default of the profile can choose.
        let conf = conf.unset("load_balance_algorithm");
        // Every third round through the pools has server connections that move between workers.
        let has_moves = seed as usize / POOLS.len() % 3 == 1;
        let has_tls = has_moves && seed % 5 != 3;
        let conf = if has_moves { conf.with_8_workers() } else { conf }.with_server_tls(has_tls);
        let program = UpgradeFixture { balancer: Balancer::start(conf.set("query_wait_notify", "0")) };
        let balancer = &program.balancer;
        let target = balancer.target(&databases[1]);
        let proxy = (random.below(3) == 0).then(|| RecordingProxy::in_pieces(&target, 7 + random.below(40)));
        let doors = [
            cluster.target(0, &databases[0]),
            proxy.as_ref().map_or(&target, RecordingProxy::target).clone(),
        ];
        let connect = |number| {
            let name = format!("{OTHER_NAME} {number}");
            Client::try_connect(&target, &[("application_name", &name)]).unwrap()
        };
        let clients = match mode {
            "session" => Vec::new(),
            _ if has_moves => balancer.clients_of_workers(3, connect),
            _ => (0..3).map(connect).collect(),
        };
        let clients = clients.into_iter().map(|client| (client, 0)).collect();
        let mut neighbours = OtherClients { clients, may_wait: size < 5, random };
        let mut disturbances =
            has_moves.then_some(Disturbances { program: &program, target: &target, has_tls, step: 0 });
        let mut random = Random::new(seed, &VOCABULARY);
        let mut run = |steps: &mut dyn FnMut(usize, char) -> Option<Step>| {
            let mut sides = doors.each_ref().map(|door| Side::new(door, TABLES));
            sides[1].partner = (mode == "transaction").then(|| InsertPartner::connect(&target));
            replay.wait();
            let compared = compare(&mut sides, steps, |state| {
                if state == 'I' {
                    replay.wait();
                }
                neighbours.run_random_statements();
                disturbances.iter_mut().for_each(|it| it.cause_next(&neighbours));
            });
            sides.into_iter().for_each(|side| side.client.terminate());
            neighbours.check_progress();
            compared
        };
        let mut step = |number, state| match number % 100 < 30 && random.below(4) > 0 {
            // Joins the pool of the partner.
            true if state == 'I' && number % 100 < 4 => Step::Simple("DISCARD ALL".to_owned()),
            true => random.plain_step(state),
            false => random.step(state),
        };
        let (mut steps, mut difference) =
            run(&mut |number, state| (number < STEPS).then(|| step(number, state)));
        if difference.is_some() && number("RANDOM_SESSIONS_SHRINK").is_some() {
            (steps, difference) = shrink(steps, |fewer| run(&mut |number, _| fewer.get(number).cloned()));
        }
        failed.extend(difference.map(|difference| describe(seed, &steps, &difference)));
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}
