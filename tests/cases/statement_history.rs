//! A statement is compared with its own past.

use std::time::Duration;

use base::sys::clock::unix_seconds;
use serde_json::{Value, json};

use super::statement_statistics::bctl;
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, rest, shared, wait};

const LIMIT: Duration = Duration::from_secs(90);

/// Drops an index under load, creates it again, and reads the reports `later`.
fn check_dropped_index(later: Duration) {
    // Without the index, each row takes 20 ms on any machine.
    let database = shared().database("slower");
    shared().prepare(
        &database,
        "CREATE FUNCTION code(n int) RETURNS int IMMUTABLE COST 100000 LANGUAGE plpgsql \
           AS 'BEGIN PERFORM pg_sleep(0.02); RETURN n; END'; \
         CREATE TABLE orders AS SELECT generate_series(1, 10) AS n; CREATE INDEX by_code ON orders (code(n))",
    );
    let conf = Conf::of(shared()).set("rest_api_enabled", "on").set("pool_mode", "transaction");
    let balancer = Balancer::start(conf.weights([1, 0, 0]));
    balancer.wait_roles();
    let list = |path: &str, key: &str| -> Vec<Value> {
        rest::get(&balancer, &format!("/api/v1/{path}")).success_json()[key].as_array().unwrap().clone()
    };
    let events = || -> Vec<Value> {
        list("events?follow=0", "events").into_iter().filter(|it| it["kind"] == "slow_statement").collect()
    };
    let [mut client, mut migration] = [(); 2].map(|()| Client::connect(&balancer.target(&database)));
    let mut read_until = |what: &str, is_done: &dyn Fn() -> bool| {
        wait::until(what, LIMIT, || {
            (0..5).for_each(|_| drop(client.query("SELECT n FROM orders WHERE code(n) = 7").succeeded()));
            is_done().then_some(())
        })
    };
    read_until("a call", &|| true);
    let statement = list("statements", "statements").remove(0);
    let [fingerprint, user] = ["fingerprint", "user"].map(|key| statement[key].as_str().unwrap());
    let durations = || -> Vec<f64> {
        let path = format!("statements/history?statement={fingerprint}+{user}@{database}&range=86400");
        list(&path, "duration_ms").iter().filter_map(Value::as_f64).collect()
    };
    read_until("a past", &|| durations().len() >= 2);
    let dropped_at = unix_seconds();
    migration.query("DROP INDEX by_code").succeeded();
    read_until("the incident", &|| !events().is_empty());
    assert_eq!(list("statements/slower", "statements")[0]["until"], Value::Null);
    let repaired_at = unix_seconds();
    migration.query("CREATE INDEX ON orders (code(n))").succeeded();
    read_until("its end", &|| events()[0]["new"] == "ended");
    wait::hold(later);

    let [event]: [Value; 1] = events().try_into().unwrap();
    let slower = list("statements/slower", "statements").remove(0);
    let summary =
        format!("statement {fingerprint} of database \"{database}\" {} times slower", slower["factor"]);
    assert_eq!((&event["incident"]["summary"], &slower["ddl_tables"]), (&json!(summary), &json!(["orders"])));
    assert!(event["reason"].as_str().unwrap().starts_with("It began after DDL on \"orders\"."), "{event}");
    assert!(!event.to_string().contains("SELECT"), "{event}");
    for (key, expected) in [("started_at", dropped_at), ("ended_at", repaired_at)] {
        assert!(
            (event["incident"][key].as_f64().unwrap() - expected as f64).abs() <= 15.0,
            "{expected}: {event}"
        );
    }
    let chart = durations();
    assert!(chart.iter().any(|ms| *ms >= 170.0 && *ms >= 5.0 * chart[0].min(chart[1])), "{chart:?}");
    let printed = bctl(&balancer, &["statements", "slower"]);
    assert!(printed.contains("SELECT n FROM orders"), "{printed}");
    assert!(list("history?range=5", "at").len() == 1 && list("history?range=86400", "at").len() > 4);
}

#[test]
fn dropped_index_is_explained_after_its_end() {
    check_dropped_index(Duration::ZERO);
}

mod long {
    #[test]
    fn dropped_index_is_explained_two_minutes_later() {
        super::check_dropped_index(super::Duration::from_mins(2));
    }
}
