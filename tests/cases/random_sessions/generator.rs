//! Generates the steps of random sessions. They depend only on the seed and on the transaction state.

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
    "SELECT * FROM events ORDER BY id, v",
    "SELECT count(*) FROM events WHERE v = $1",
    "SELECT v FROM t WHERE id = $1",
    "SELECT 12 / (id - 1 + $1) FROM t WHERE id < 3 ORDER BY id DESC",
];

/// Inserts of values. The last two can violate constraints.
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

pub(super) static VOCABULARY: Vocabulary = Vocabulary {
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
    /// A node fails. An open transaction is rolled back, unless the failure `keeps_transaction`.
    Failure(Failure),
}

/// Failure of a node behind pgbalancer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Failure {
    /// An operator detaches the standby.
    Detach,
    /// The server crashes, and is started again.
    Crash(usize),
    /// The primary and the standby swap their roles.
    Promotion,
    /// A reload swaps the numbers of the two nodes.
    Renumbering,
}

impl Failure {
    /// True if a sequence goes on with its open transaction, which must then be unchanged, or have ended with its session.
    pub(crate) fn keeps_transaction(self) -> bool {
        matches!(self, Failure::Promotion | Failure::Renumbering)
    }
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

    /// Returns a single statement, as drivers send it. Most may share a batch.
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
        let sql = self.one(texts).to_owned();
        let name = self.one(&[None, Some(""), Some(if state == 'E' { "" } else { "s3" })]);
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
                        // The server gives no answer to compare with.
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
