//! A year in an hour: the reboots, freezes, switchovers and power failures of a cluster that is set up as in doc/install.md.
//!
//! After each power failure, the hosts return in another order. `POWER_FAILURES` limits their number, which is 24 with three servers.

use crate::harness::history::Verdict;
use crate::harness::{Client, seeds};
use crate::hosts::recipe::Recipe;

/// Returns all orders of the numbers below `count`.
fn orders(count: usize) -> Vec<Vec<usize>> {
    let Some(last) = count.checked_sub(1) else { return vec![Vec::new()] };
    let with_last =
        |order: Vec<usize>| (0..count).map(move |at| [&order[..at], &[last], &order[at..]].concat());
    orders(last).into_iter().flat_map(with_last).collect()
}

fn live_a_year(servers: usize, standby_names: &str) {
    let mut recipe = Recipe::follow(servers, standby_names);
    let report = |event: &str, verdict: Verdict| {
        eprintln!("| {servers} servers '{standby_names}' | {event} | {:.1?} |", verdict.without_writes);
        verdict
    };
    for seconds in [0, 5, 11, 15, 30] {
        let primary = recipe.settle();
        for node in (1..=servers).map(|step| (primary + step) % servers) {
            let event = format!(
                "reboot of {}, {seconds} s",
                if node == primary { "the primary" } else { "a standby" }
            );
            let verdict = report(&event, recipe.under_load(|recipe, _| recipe.reboot(node, seconds)));
            verdict.assert_durable();
            assert_eq!(verdict.two_primaries, []);
        }
    }
    let next = (recipe.settle() + 1) % servers;
    report(
        "switchover",
        recipe.under_load(|recipe, _| drop(recipe.bctl(&format!("nodes promote {next} --yes")))),
    )
    .assert_durable();
    assert_eq!(recipe.settle(), next);
    for seconds in [10, 20] {
        let verdict = recipe.under_load(|recipe, primary| {
            recipe.site.cluster.nodes[primary].freeze();
            recipe.pass(seconds);
            recipe.site.cluster.nodes[primary].resume();
        });
        let verdict = report(&format!("freeze of the primary, {seconds} s"), verdict);
        assert!(standby_names.is_empty() || verdict.lost.is_empty());
    }
    Client::connect(&recipe.target()).run(&["CREATE TABLE blackouts ()"]);
    let orders = orders(servers + 1);
    let failures = seeds::number("POWER_FAILURES").map_or(usize::MAX, |it| it as usize).min(orders.len());
    // Neighbours in the list are alike. Steps of five reach each of 6 or 24 orders once.
    // In a short series, the synchronous cluster continues where the asynchronous one ends.
    let skipped = if standby_names.is_empty() { 0 } else { failures };
    for (earlier, order) in orders.iter().cycle().step_by(5).skip(skipped).take(failures).enumerate() {
        eprintln!(
            "power failure; order of return, with 0 for the primary and {servers} for pgbalancer: {order:?}"
        );
        let primary = recipe.settle();
        Client::connect(&recipe.target()).run(&["INSERT INTO blackouts DEFAULT VALUES"]);
        recipe.cut_power();
        recipe.pass(10);
        for &host in order {
            recipe.pass(4);
            if host == servers { recipe.start_balancer() } else { recipe.boot((primary + host) % servers) }
        }
        recipe.settle();
        assert_eq!(
            Client::connect(&recipe.target()).query_value("SELECT count(*) FROM blackouts"),
            (earlier + 1).to_string()
        );
    }
    assert!(!recipe.log().contains("pg_basebackup"));
}

#[test]
fn two_asynchronous_servers_need_no_person() {
    live_a_year(2, "");
}

#[test]
fn two_synchronous_servers_need_no_person() {
    live_a_year(2, "ANY 1 (node0, node1)");
}

#[test]
fn three_asynchronous_servers_need_no_person() {
    live_a_year(3, "");
}

#[test]
fn three_synchronous_servers_need_no_person() {
    live_a_year(3, "ANY 1 (node0, node1, node2)");
}

#[test]
fn reboot_is_tested_during_its_grace_time() {
    let mut recipe = Recipe::follow(2, "");
    let verdict = recipe.under_load(|recipe, _| {
        recipe.site.cluster.nodes[0].stop();
        recipe.site.servers[0].silence();
        recipe.pass(9);
        let log = std::fs::read_to_string(recipe.site.cluster.nodes[1].data().with_extension("log")).unwrap();
        assert!(log.contains("stopped_by_pgbalancer"), "the test of life has not begun");
        recipe.wait_log("promoting node 1");
        recipe.boot(0);
    });
    verdict.assert_durable();
    assert_eq!(recipe.settle(), 1);
}
