//! Server crashes at any point of the protocol: every request is answered, and nothing is written twice.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::fake_server::FakeServer;
use super::fixture::format_messages;
use super::parse_bind_execute;
use super::random_messages::{FragmentedSession, build_messages, format_sent, put_any_message, steps};
use base::wire::{backend, frame, frontend};

fn count(words: &[String], begins: char) -> usize {
    words.iter().filter(|word| word.starts_with(begins)).count()
}

/// Appends the statement of step `number` as a driver sends it, with or without Sync. INSERTs have unique
/// values.
fn put_statement(out: &mut Vec<u8>, number: usize, step: (u8, u8, u8)) {
    let insert = format!("INSERT INTO t VALUES ({number})");
    let sql = match step.2 % 12 {
        0..=3 => insert.as_str(),
        4..=6 => "SELECT 1",
        7 => "BEGIN",
        8 => "COMMIT",
        9 => "ROLLBACK",
        10 => "SET search_path TO a",
        _ => "SELECT 1/0",
    };
    match step.0 % 4 {
        0 => {
            frontend::put_sync(out);
            frontend::put_query(out, sql.as_bytes());
        }
        1 => out.extend(parse_bind_execute("", sql)),
        2 => out.extend(parse_bind_execute(&format!("s{number}"), sql)),
        _ => {
            let mut open = parse_bind_execute("", sql);
            open.truncate(open.len() - 5);
            out.extend(open);
        }
    }
}

fn build_driver_messages(steps: &[(u8, u8, u8)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (number, step) in steps.iter().enumerate() {
        put_statement(&mut bytes, number, *step);
    }
    frontend::put_sync(&mut bytes);
    bytes
}

/// Returns the statements that the client has sent, grouped by the ReadyForQuery to which they lead.
fn sent_statements(bytes: &[u8]) -> Vec<Vec<String>> {
    let mut units = Vec::new();
    let mut open = Vec::new();
    for (kind, body) in frames(bytes) {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        match kind {
            b'P' => open.push(text(frontend::parse(body).unwrap().text)),
            b'Q' => open.push(text(frontend::query(body).unwrap())),
            _ => {}
        }
        if matches!(kind, b'Q' | b'S') {
            units.push(std::mem::take(&mut open));
        }
    }
    units
}

/// Returns the responses, grouped by ReadyForQuery: tags, `E` with a code, and `Z I` or `Z` in a transaction.
fn reported_results(bytes: &[u8]) -> Vec<Vec<String>> {
    let mut units = Vec::new();
    let mut open = Vec::new();
    for (kind, body) in frames(bytes) {
        match kind {
            b'C' => open.push(String::from_utf8_lossy(backend::command_tag(body).unwrap()).into_owned()),
            b'E' => {
                open.push(format!("E {}", String::from_utf8_lossy(backend::error(body).unwrap().code)));
            }
            b'Z' => {
                open.push(if body == b"I" { "Z I" } else { "Z" }.to_owned());
                units.push(std::mem::take(&mut open));
            }
            _ => {}
        }
    }
    // A FATAL error has no ReadyForQuery.
    units.push(open);
    units
}

fn frames(bytes: &[u8]) -> Vec<(u8, &[u8])> {
    frame::messages(bytes).map(|(header, message)| (header.kind, frame::body(message))).collect()
}

/// Returns the INSERTs that were reported to the client as committed, and those reported as not done.
fn split_by_outcome(sent: &[u8], got: &[u8]) -> (Vec<String>, Vec<String>) {
    let mut committed = vec![];
    let mut rolled_back = vec![];
    let mut open = vec![];
    let mut units = sent_statements(sent).into_iter();
    for results in reported_results(got) {
        let Some(statements) = units.next() else { break };
        let mut statements = statements.into_iter();
        for answer in results {
            if let Some(code) = answer.strip_prefix("E ") {
                // All statements since the last commit are rolled back, and the rest of the sync group is skipped.
                open.extend(statements.by_ref());
                if code == "08006" {
                    // The session has ended, and none of its later requests may have committed either.
                    open.extend(units.by_ref().flatten());
                }
                if code != "08007" {
                    rolled_back.append(&mut open);
                }
                open.clear();
                continue;
            }
            if answer.starts_with('Z') {
                if answer == "Z I" {
                    committed.append(&mut open);
                }
                continue;
            }
            let Some(sql) = statements.next() else { break };
            match answer.as_str() {
                "COMMIT" => committed.append(&mut open),
                "ROLLBACK" => rolled_back.append(&mut open),
                _ => open.push(sql),
            }
        }
    }
    (committed, rolled_back)
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    #[test]
    fn every_request_is_answered_despite_server_crashes(
        steps in steps(24),
        cuts in prop::collection::vec(any::<u16>(), 1..40),
        deaths in 1usize..6,
    ) {
        let bytes = build_messages(&steps, put_any_message);
        let mut world = FragmentedSession::new(cuts);
        world.crashes_left = deaths;
        world.send(&bytes);
        world.deliver_all();
        world.crashes_left = 0;
        world.check_answered(&bytes)?;
    }

    #[test]
    fn each_sync_and_query_gets_one_ready_for_query(
        steps in steps(16),
        cuts in prop::collection::vec(any::<u16>(), 1..40),
        deaths in 1usize..6,
    ) {
        let bytes = build_driver_messages(&steps);
        let mut world = FragmentedSession::new(cuts);
        world.crashes_left = deaths;
        world.send(&bytes);
        world.deliver_all();
        if world.has_ended_after_loss() {
            return Ok(());
        }
        let asked = format_messages(&bytes, true).iter().filter(|word| word.starts_with(['Q', 'S'])).count();
        let got = format_messages(&world.client_received, false);
        prop_assert_eq!(count(&got, 'Z'), asked, "{} for {}", got.join(" "), format_sent(&bytes));
        prop_assert!(world.fixture.is_waiting_for_nothing());
    }

    #[test]
    fn writes_match_what_the_client_was_told(
        steps in steps(20),
        cuts in prop::collection::vec(any::<u16>(), 1..40),
        deaths in 1usize..6,
    ) {
        let bytes = build_driver_messages(&steps);
        let mut world = FragmentedSession::new(cuts);
        world.servers = [false, true].map(|standby| FakeServer::with_commit_log(standby, &world.committed));
        world.crashes_left = deaths;
        world.send(&bytes);
        world.deliver_all();
        let committed = world.committed.borrow().clone();
        let once: BTreeSet<&String> = committed.iter().collect();
        let story = || format!("{:?}\n{:?}", sent_statements(&bytes), reported_results(&world.client_received));
        prop_assert_eq!(once.len(), committed.len(), "{:?} in {}", committed, story());
        let (done, undone) = split_by_outcome(&bytes, &world.client_received);
        let insert = |sql: &&String| sql.starts_with("INSERT");
        let lost: Vec<_> = done.iter().filter(insert).filter(|sql| !once.contains(sql)).collect();
        prop_assert!(lost.is_empty(), "lost: {:?} in {}", lost, story());
        let risen: Vec<_> = undone.iter().filter(insert).filter(|sql| once.contains(sql)).collect();
        prop_assert!(risen.is_empty(), "not undone: {:?} in {}", risen, story());
    }
}
