//! The exceptions to the rule that no kept plan chooses among rows that tie.

use super::*;

const READ: &str = "SELECT n FROM t WHERE n > $1 ORDER BY v";

/// Executes a new statement; returns how many of its executions have used a copy that the connection has kept.
fn count_shared(pair: &mut Pair, sql: &str, values: &[&str], executions: usize) -> u64 {
    let uses = |pair: &mut Pair| pair.crowd.holder.query_value("SELECT uses()").parse::<u64>().unwrap();
    let before = uses(pair);
    let client = &mut pair.crowd.clients[0];
    client.close('S', "s").parse("s", sql).describe('S', "s").sync().send().read_until_ready().succeeded();
    for _ in 0..executions {
        client.bind("", "s", values).execute("", 0).sync().send().read_until_ready().succeeded();
    }
    uses(pair).saturating_sub(before)
}

#[test]
fn one_row_or_a_rule_keeps_the_plan_of_a_named_read() {
    if !server_version::has_or_skips(14, "the counts of plans in pg_prepared_statements") {
        return;
    }
    let mut pair = Pair::with(shared(), |conf| conf.set("auto_prepare", "off"));
    pair.crowd.holder.run(&["CREATE FUNCTION uses() RETURNS numeric STABLE LANGUAGE sql AS $$
        SELECT coalesce(sum(generic_plans + custom_plans), 0) FROM pg_prepared_statements
        WHERE name LIKE 'pgbalancer%' AND statement LIKE 'SELECT n FROM t%' $$"]);
    for (limit, values, expected) in [
        ("LIMIT 1", &["0"][..], 7),
        ("LIMIT $2", &["0", "1"][..], 7),
        ("LIMIT $2", &["0", "5"][..], 0),
        ("LIMIT 1 OFFSET 0", &["0"][..], 0),
        ("LIMIT 1 OFFSET $2", &["0", "0"][..], 0),
    ] {
        // The first schema cache after the DDL renews the kept statements.
        wait::until_equal(expected, || count_shared(&mut pair, &format!("{READ} {limit}"), values, 12));
    }

    let page = format!("{READ} DESC LIMIT 5");
    assert_eq!(count_shared(&mut pair, &page, &["0"], 120), 0);
    let advice = bctl(&pair.crowd.balancer, &["-j", "doctor"]).out;
    let (start, _) = advice.split_once(" --allow-ties").expect(&advice);
    let (_, fingerprint) = start.rsplit_once(' ').unwrap();
    bctl(&pair.crowd.balancer, &["rules", "set", "--statement", fingerprint, "--allow-ties"]).succeeded();
    wait::until_equal(7, || count_shared(&mut pair, &page, &["0"], 12));
}

#[test]
fn rule_lets_reads_with_ties_be_prepared() {
    let mut pair = Pair::forced();
    for (limit, reason) in [("LIMIT 5", "limit"), ("LIMIT 5 OFFSET 5", "ties")] {
        let read = format!("SELECT n FROM t WHERE n > 1 ORDER BY v {limit}");
        pair.compare(&read);
        assert_eq!(pair.unprepared_reason(&read), reason);
        pair.crowd.holder.query(&format!("PGPOOL RULE 'r' STATEMENT '{read}' ALLOW_TIES")).succeeded();
        wait::until_equal(String::new(), || pair.unprepared_reason(&read));
        assert_eq!(pair.count_prepared(|pair| pair.compare(&read)), 8);
    }
}
