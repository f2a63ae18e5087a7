//! Intended differences from pgpool-II 4.3.5 with their reasons. The test fails if one does not occur.

use std::fmt;

pub(super) struct Difference {
    sequence: &'static str,
    statement: &'static str,
    why: &'static str,
}

impl Difference {
    pub(super) fn is_about(&self, sequence: &str, statement: &str) -> bool {
        self.sequence == sequence && self.statement == statement
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} ({})", self.sequence, self.statement, self.why)
    }
}

const LATER: &str = "a setting runs on one node; others receive it before their next statement";
const JOINS: &str = "a node joins a transaction with its first statement, not at BEGIN";
const OWN_END: &str = "on a node that only read, pgbalancer sends its own COMMIT or ROLLBACK";
const NOTHING_THERE: &str = "the other node has no state that the statement could change";
const UNKNOWN: &str = "an unknown function may write";
const STILL_WRITTEN: &str = "rows written before the savepoint are only on the primary";
const SERVER_ANSWERS: &str = "pgbalancer forwards PostgreSQL's error for the failed transaction";
const SNAPSHOT: &str = "a REPEATABLE READ transaction that may write reads on the primary";
const ONE_NODE: &str = "a transaction begun in a multi-statement query stays on the primary";
const READ: &str = "VALUES is a read";
const PREPARED_READ: &str = "EXECUTE is routed like the prepared statement";

const OF_CATALOGS: &str = "its views read system catalogs, which are read on the primary";
const VIEW: &str = "relations and functions of a view count as part of the statement";

const fn row(sequence: &'static str, statement: &'static str, why: &'static str) -> Difference {
    Difference { sequence, statement, why }
}

pub(super) const DIFFERENCES: &[Difference] = &[
    row("forms of reading", "VALUES (1), (2)", READ),
    row("forms of reading", "SHOW ALL", "some settings, such as in_hot_standby, show the role of the node"),
    row("functions", "SELECT no_such_function()", UNKNOWN),
    row("special relations", "SELECT count(*) > 0 FROM information_schema.tables", OF_CATALOGS),
    row("views", "SELECT n FROM v_unlogged", VIEW),
    row("views", "SELECT n FROM v_writer", VIEW),
    row("views", "SELECT n > 0 FROM v_catalog", VIEW),
    row("settings", "RESET search_path", LATER),
    row("settings", "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY", LATER),
    row("settings", "SET TIME ZONE 'UTC'", LATER),
    row("settings", "SET ROLE alice", LATER),
    row("settings", "RESET ROLE", LATER),
    row("settings", "SET SESSION AUTHORIZATION DEFAULT", LATER),
    row("settings", "RESET ALL", LATER),
    row("settings", "DISCARD PLANS", NOTHING_THERE),
    row("transaction that writes", "SAVEPOINT a", NOTHING_THERE),
    row("transaction that writes", "ROLLBACK TO SAVEPOINT a", NOTHING_THERE),
    row("transaction that writes", "RELEASE SAVEPOINT a", NOTHING_THERE),
    row("transaction that writes", "SELECT n + 3 FROM t", STILL_WRITTEN),
    row("transaction that writes", "COMMIT", OWN_END),
    row("transaction modes", "BEGIN ISOLATION LEVEL REPEATABLE READ", JOINS),
    row("transaction modes", "SELECT n + 1 FROM t", SNAPSHOT),
    row("transaction modes", "ROLLBACK", JOINS),
    row("transaction modes", "END", OWN_END),
    row("extended in a transaction", "extended: COMMIT", OWN_END),
    row("failed transaction", "SELECT n FROM t", SERVER_ANSWERS),
    row("failed transaction", "INSERT INTO t VALUES (40)", SERVER_ANSWERS),
    row("set local", "BEGIN", JOINS),
    row("set local", "COMMIT", JOINS),
    row("set local", "SET LOCAL work_mem = '3MB'", LATER),
    row("two phases", "BEGIN", JOINS),
    row("several statements at once", "SELECT n FROM t", ONE_NODE),
    row("prepared by name", "EXECUTE r", PREPARED_READ),
    row("prepared by name", "DEALLOCATE ALL", NOTHING_THERE),
    row("cursors", "BEGIN", JOINS),
    row("cursors", "COMMIT", JOINS),
];
