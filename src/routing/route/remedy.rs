//! What an operator or developer can change so that a routing rule no longer keeps reads on the primary.
//!
//! `gain`, `doctor` and the dashboard all show these texts. `doc/read-routing.md` has the details.

const ADD_READ_ONLY: &str = "Add READ ONLY to BEGIN if the transaction does not write.";

/// The name of each rule that can be avoided, with the change that avoids it.
pub const REMEDIES: &[(&str, &str)] = &[
    (
        "writable_transaction",
        "Begin the transactions that only read as READ ONLY (psycopg: read_only = True, Spring: readOnly = true). If you cannot \
         change the application, set balance_writable_transactions = on, at the price that doc/read-routing.md describes.",
    ),
    ("writable_snapshot", ADD_READ_ONLY),
    ("transaction_time", ADD_READ_ONLY),
    ("may_read_time", ADD_READ_ONLY),
    ("transaction_wrote", "Read before the first write of the transaction, or in another transaction."),
    ("session_wrote", "Set disable_load_balance_on_write = transaction and read_after_write = global."),
    ("serializable", "Use REPEATABLE READ if that is enough: standbys do not support SERIALIZABLE."),
    ("transaction_on_primary", "Send BEGIN as a separate statement."),
    ("session_pinned", "Release temporary tables and advisory locks sooner. bctl sessions shows them."),
    (
        "not_replayed",
        "Reduce the replication lag. Sessions that may miss the latest writes can run PGPOOL SET read_after_write TO off.",
    ),
    (
        "notified",
        "Give the queue that uses NOTIFY its own database, because each notification counts as a write to all tables of its database.",
    ),
    ("copy_to", "Run it in a READ ONLY transaction if the client can repeat it after an error."),
    ("volatile_function", "If the function only reads, declare it STABLE."),
    ("write_function", "Remove the function from write_function_list if it only reads."),
    ("not_read_only_function", "Empty read_only_function_list: then the catalog decides."),
    ("refused", "A function in the statement writes, although it is declared STABLE. Declare it VOLATILE."),
    ("recovery_conflict", "Set hot_standby_feedback = on. The primary then keeps dead rows for long reads."),
    (
        "standby_differs",
        "Give all servers the same time and the same custom settings. bctl doctor names the differences.",
    ),
    ("temp_table", "Use a CTE or a subquery instead of the temporary table."),
    ("unlogged_table", "Standbys have no unlogged tables. ALTER TABLE … SET LOGGED changes that."),
    ("foreign_data", "If a standby may answer it, add a statement rule that chooses its nodes."),
    ("first_letter", "Write the comment at the end, or set allow_sql_comments = on."),
    ("multi_statement", "Send each statement separately."),
    ("not_parsed", "Check the syntax. Unknown syntax runs on the primary."),
    ("row_locks", "Remove FOR UPDATE or FOR SHARE if the lock is not needed."),
    ("load_balance_off", "Set load_balance_mode = on. It needs a restart."),
    ("primary_pattern", "Change primary_routing_query_pattern_list."),
    ("unknown_function", "Check the name of the function, and the database."),
    ("redirect_list", "Change the redirect preference list that names this user, database or application."),
    ("operator_route", "Change or remove the rule."),
    ("no_rule_node", "Repair the nodes of its rule, or let the rule accept a longer lag."),
    ("delay_over", "Find out why the standby lags, or allow a longer delay."),
];

/// Returns the change that avoids the rule with this name, if there is one.
pub fn remedy(rule: &str) -> Option<&'static str> {
    REMEDIES.iter().find(|(name, _)| *name == rule).map(|(_, remedy)| *remedy)
}

#[test]
fn each_remedy_belongs_to_a_rule() {
    // Only explanations name a redirect list; the statistics count its reads as balanced.
    for (rule, _) in REMEDIES.iter().filter(|(rule, _)| *rule != "redirect_list") {
        assert!(super::numbered_rules().any(|(_, name)| name == *rule), "{rule}");
    }
}
