//! The internal queries that take a list stay within the server's limits for nesting, arguments and columns.
//!
//! `hosts/bulk_writes.rs` tests those of the replicating modes.

use routing::catalog::found_state::{FoundState, SAVE_JIT, StateQuery};
use routing::catalog::info_query::{InfoQuery, info_query_sql};
use routing::catalog::saved_sequences::SequenceCandidates;
use sql::DatabaseAction;

use crate::harness::{Client, shared};

const ITEMS: usize = 10_000;

fn items<T>(item: impl Fn(usize) -> T) -> Vec<T> {
    (0..ITEMS).map(item).collect()
}

fn connect() -> Client {
    let mut client = Client::connect(&shared().target(0, &shared().database("long_lists")));
    client.run(&["SET log_statement = none", "SET jit = off"]);
    client
}

/// Returns the last value that the statements of the query return.
fn answer(client: &mut Client, query: &InfoQuery) -> String {
    let mut rows = client.query(&format!("{SAVE_JIT}{}", info_query_sql(query))).succeeded().rows();
    rows.pop().and_then(|mut row| row.remove(0)).expect("a value")
}

#[test]
fn state_of_a_session_is_read_with_ten_thousand_items() {
    let mut client = connect();
    let names: Vec<Box<str>> = items(|n| format!("app.s{n}").into());
    client.run(&["SET app.s9999 = 'last'", "SELECT pg_advisory_lock(1)"]);
    // One query for each, because the server keeps the whole query with each of its statements.
    for statements in items(|n| format!("PREPARE p{n} AS SELECT")).chunks(500) {
        for sql in statements {
            client.simple(sql);
        }
        client.send();
        for _ in statements {
            client.read_until_ready().succeeded();
        }
    }

    assert!(answer(&mut client, &InfoQuery::Settings(names.clone())).ends_with(",app.s9999,last}"));
    let query = StateQuery { with_objects: true, with_settings: true, names, ..StateQuery::default() };
    let found =
        FoundState::parse(answer(&mut client, &InfoQuery::SessionState(0, query)).as_bytes()).unwrap();
    assert_eq!((found.statements.len(), found.has_locks), (ITEMS, true));
    assert_eq!(found.settings["app.s9999"].1, b"last");
}

#[test]
fn sequences_and_rights_are_read_with_long_lists() {
    let mut client = connect();
    client.run(&["CREATE TABLE t (id serial)", "BEGIN", "INSERT INTO t DEFAULT VALUES"]);
    assert_eq!(answer(&mut client, &InfoQuery::OwnSequences(items(|_| "'t_id_seq'".to_owned()))), "t");

    let table: u32 = client.query_value("SELECT 't'::regclass::oid").parse().unwrap();
    let tables = items(|n| table + n as u32);
    let candidates = SequenceCandidates { saved: tables.clone(), tables, ..SequenceCandidates::default() };
    assert!(
        answer(&mut client, &InfoQuery::SequenceValues(candidates)).ends_with(&format!(":1:{table},{table}"))
    );

    // A session asks for at most 100 actions.
    let actions = vec![(DatabaseAction::Drop, "none".into()); 100];
    assert_eq!(answer(&mut client, &InfoQuery::DatabaseRights(actions)), "f".repeat(100));
}
