//! Users without privileges see nothing of other users, and cannot escape the log.

use super::fixture::Fixture;
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, rest, shared};

fn connect(fixture: &Fixture, user: &str) -> Client {
    Client::connect(&fixture.target().with_user(user))
}

fn shows(client: &mut Client, sql: &str, text: &str) -> bool {
    format!("{:?}", client.query(sql).succeeded().rows()).contains(text)
}

#[test]
fn texts_of_the_configuration_need_privileges() {
    let conf = Conf::of(shared())
        .set("enable_pool_hba", "on")
        .set("failback_command", "'true planted'")
        .set("backend_data_directory1", "'/planted'")
        .set("pgbouncer_admin_users", "'postgres, planted'")
        .set("pgbouncer_stats_users", "'alice'")
        .set("rest_api_enabled", "on")
        .set("rest_api_trust_local", "off");
    let mut balancer = Balancer::start_with(conf, &[("pool_hba.conf", "host all all all trust\n")]);
    for (user, is_shown) in [("postgres", true), ("alice", false)] {
        let mut client = Client::connect(&balancer.target("postgres").with_user(user));
        for sql in
            ["SHOW pool_status", "PGPOOL SHOW ALL", "PGPOOL SHOW backend", "PGPOOL SHOW failback_command"]
        {
            assert_eq!(shows(&mut client, sql, "planted"), is_shown, "{user}: {sql}");
        }
        let mut console = Client::connect(&balancer.target("pgbouncer").with_user(user));
        assert_eq!(shows(&mut console, "SHOW CONFIG", "planted"), is_shown, "{user}");
    }
    for changed in ["failover_command", "max_pool"] {
        balancer.rewrite(|conf| conf.set(changed, "'planted'"));
        for path in ["/api/v1/config", "/api/v1/config/failback_command", "/api/v1/pending-changes"] {
            let answers = [rest::over_unix(&balancer, "GET", path), rest::get(&balancer, path)];
            let shown = answers.map(|answer| answer.success_json().to_string().contains("planted"));
            assert_eq!(shown, [true, false], "{changed}: {path}");
        }
    }
}

#[test]
fn reports_show_other_users_to_superusers_only() {
    let fixture = Fixture::new("others", |conf| conf);
    let mut clients = ["alice", "bob", "postgres"].map(|user| connect(&fixture, user));
    clients[0].query("BEGIN; INSERT INTO t VALUES (1)");
    for report in ["sessions", "processes", "pools", "traffic"] {
        let shown = clients.each_mut().map(|client| shows(client, &format!("SHOW pool_{report}"), "alice"));
        assert_eq!(shown, [true, false, true], "{report}");
    }
}

#[test]
fn log_and_idle_limits_are_set_by_superusers_only() {
    let fixture = Fixture::new("own_log", |conf| conf.set("log_statement", "on"));
    let (mut alice, mut superuser) = (connect(&fixture, "alice"), fixture.client());
    for setting in ["log_statement TO off", "log_min_messages TO panic", "client_idle_limit TO 0"] {
        let sql = format!("PGPOOL SET {setting}");
        assert!(alice.query(&sql).error().expect(setting).message.starts_with("permission denied"));
        superuser.query(&sql).succeeded();
    }
    alice.query("PGPOOL SET read_after_write TO off").succeeded();
    alice.query("PGPOOL PAUSE").error().unwrap();
    fixture.balancer.wait_log("statement: PGPOOL PAUSE");
    fixture.balancer.wait_log("pause: refused");
}

#[test]
fn channels_of_other_users_are_not_visible() {
    let fixture = Fixture::new("channels", |conf| {
        conf.weights([1, 0, 0])
            .set("num_init_children", "1")
            .set("sessions_per_child", "4")
            .set("pool_mode", "transaction")
    });
    let (mut alice, mut bob) = (connect(&fixture, "alice"), connect(&fixture, "bob"));
    alice.query("LISTEN of_alice").succeeded();
    bob.query("LISTEN of_bob").succeeded();
    let sql = "SELECT query FROM pg_stat_activity WHERE application_name = 'pgbalancer listener'";
    assert!(shows(&mut bob, sql, "of_bob") && !shows(&mut alice, sql, "of_bob"));
    alice.query("NOTIFY of_bob").succeeded();
    assert_eq!(bob.read().unwrap().kind, 'A');
}

#[test]
fn no_report_shows_a_statement_without_a_login() {
    let fixture = Fixture::new("open_reports", |conf| {
        conf.set("rest_api_enabled", "on").set("rest_api_trust_local", "off")
    });
    let (balancer, mut alice) = (&fixture.balancer, connect(&fixture, "alice"));
    for sql in
        ["BEGIN; SET LOCAL app.key = unquoted", "SET app.key TO unquoted; SELECT 1", "SELECT 1 AS planted"]
    {
        alice.query(sql).succeeded();
    }
    let of_operator = || rest::over_unix(balancer, "GET", "/api/v1/statements").success_json().to_string();
    crate::harness::wait::until_true("the text for an operator", || of_operator().contains("planted"));
    assert!(shows(&mut alice, "SHOW pool_statements", "planted"));
    // The document lists all reports, also future ones.
    let document = rest::get(balancer, "/api/v1/openapi.json").success_json();
    for (path, methods) in document["paths"].as_object().unwrap() {
        if methods["get"].is_object() {
            let query = if path.ends_with("/events") { "?follow=0" } else { "" };
            let path = path
                .replace("{pid}", &balancer.worker_of(&alice).to_string())
                .replace("{id}", "0")
                .replace("{name}", "port");
            let answer = rest::get(balancer, &format!("{path}{query}"));
            assert!(answer.status == 200 && !answer.body.contains("planted"), "{path}: {answer:?}");
        }
    }
    assert!(rest::get(balancer, "/api/v1/statements").body.contains("alice"), "viewers get the counters");
    assert!(!of_operator().contains("unquoted"));
}
