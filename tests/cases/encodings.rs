//! Clients whose `client_encoding` is not UTF-8.

use super::fixture::{Fixture, reads_on_node_1};
use crate::harness::balancer::Conf;
use crate::harness::message::{Body, Reply};
use crate::harness::{Balancer, Client, ConnectTarget};
use crate::hosts::native_replication::{assert_equal_on_nodes, independent_servers};

/// Encodings with the bytes of a letter in each, and its code point.
const LETTERS: [(&str, &[u8], u32); 5] = [
    ("LATIN1", b"\xe9", 0xe9),
    ("WIN1252", b"\x80", 0x20ac),
    ("EUC_JP", b"\xa5\xbd", 0x30bd),
    // The second byte is a backslash.
    ("SJIS", b"\x83\x5c", 0x30bd),
    ("UTF8", b"\xc3\xa9", 0xe9),
];

fn connect(target: &ConnectTarget, encoding: &str) -> Client {
    Client::try_connect(target, &[("client_encoding", encoding)]).unwrap()
}

/// Runs a text in which `?` stands for the letter, with the simple or the extended protocol.
fn run(client: &mut Client, sql: &str, letter: &[u8], is_simple: bool) -> Reply {
    let (before, behind) = sql.split_once('?').unwrap();
    let text = [before.as_bytes(), letter, behind.as_bytes(), &[0]].concat();
    if is_simple {
        client.message('Q', Body::default().bytes(&text));
    } else {
        client.message('P', Body::default().text("").bytes(&text).int16(0));
        client.bind("", "", &[]).execute("", 0).sync();
    }
    client.send().read_until_ready().succeeded()
}

#[test]
fn settings_and_reads_keep_the_letters_of_the_client() {
    let fixture = Fixture::new("encodings", reads_on_node_1);
    let port = fixture.cluster.nodes[1].port.to_string();
    for (encoding, letter, code) in LETTERS {
        for is_simple in [true, false] {
            let mut client = connect(&fixture.target(), encoding);
            run(&mut client, "SET app.name = 'a?'", letter, is_simple);
            let read =
                run(&mut client, "SELECT inet_server_port() FROM t WHERE '?' <> ''", letter, is_simple);
            assert_eq!(read.value().unwrap(), port, "{encoding}");
            // After a change of the encoding, another node still gets the same letter.
            client.query("SET client_encoding TO UTF8").succeeded();
            let value = "SELECT (current_setting('app.name') = 'a' || chr(%))::text || inet_server_port()";
            let value = client.query_value(&value.replace('%', &code.to_string()));
            assert_eq!(value, format!("true{port}"), "{encoding}");
        }
    }
}

#[test]
fn apostrophe_in_a_setting_is_restored_without_backslash_quote() {
    let fixture = Fixture::new("apostrophe", reads_on_node_1);
    for option in [("client_encoding", "SJIS"), ("backslash_quote", "off")] {
        let mut client = Client::try_connect(&fixture.target(), &[option]).unwrap();
        client.parse("", "SELECT set_config('app.name', $1, false)").bind("", "", &[r"it's a\b"]);
        client.execute("", 0).sync().send().read_until_ready().succeeded();
        let read =
            client.query_value("SELECT current_setting('app.name') || inet_server_port() FROM t LIMIT 1");
        assert_eq!(read, format!(r"it's a\b{}", fixture.cluster.nodes[1].port), "{option:?}");
    }
}

#[test]
fn encoding_changes_within_a_batch() {
    let fixture = Fixture::new("batch_encodings", reads_on_node_1);
    let port = fixture.cluster.nodes[1].port.to_string();
    for (encoding, letter, code) in LETTERS {
        for name in [encoding, &encoding.to_lowercase()] {
            let mut client = connect(&fixture.target(), "LATIN1");
            client.parse("", &format!("SET client_encoding = '{name}'")).bind("", "", &[]).execute("", 0);
            run(&mut client, "SET app.name = 'a?'", letter, false);
            let value = format!("SELECT (current_setting('app.name') = 'a' || chr({code}))::text");
            assert_eq!(client.query_value(&format!("{value} || inet_server_port()")), format!("true{port}"));
            // ROLLBACK restores the encoding.
            for sql in ["BEGIN", "SET client_encoding = SJIS", "ROLLBACK"] {
                client.parse("", sql).bind("", "", &[]).execute("", 0);
            }
            run(&mut client, "SET app.name = 'a?'", letter, false);
            assert_eq!(client.query_value(&format!("{value} || inet_server_port()")), format!("true{port}"));
        }
    }
}

/// Prepares a statement whose literals depend on the settings, and executes it after the settings have changed:
/// first in a transaction that has written, then outside of it.
fn execute_with_other_settings(target: &ConnectTarget, is_simple: bool) -> Vec<String> {
    let mut client = connect(target, "LATIN1");
    for sql in
        ["SET datestyle = 'SQL, DMY'", "SET timezone = 'Asia/Tokyo'", "SET intervalstyle = 'sql_standard'"]
    {
        client.query(sql).succeeded();
    }
    let literals = "SELECT ascii('?') || ' ' || ('01/02/2020'::date - date '2020-01-01') || ' '
        || extract(epoch FROM timestamptz '2020-06-01 12:00') || extract(epoch FROM interval '-1 2:03')";
    match is_simple {
        true => drop(run(&mut client, &format!("PREPARE s AS {literals}"), b"\xe9", true)),
        false => {
            let text = literals.replace('?', "\u{1}").into_bytes();
            let text: Vec<u8> = text.iter().map(|byte| if *byte == 1 { 0xe9 } else { *byte }).collect();
            client.message('P', Body::default().text("s").bytes(&text).bytes(&[0]).int16(0));
            client.sync().send().read_until_ready().succeeded();
        }
    }
    let execute = |client: &mut Client| {
        let reply = match is_simple {
            true => client.query("EXECUTE s"),
            false => client.bind("", "s", &[]).execute("", 0).sync().send().read_until_ready(),
        };
        reply.succeeded().value().unwrap()
    };
    let mut values = vec![execute(&mut client)];
    for sql in ["SET client_encoding = 'UTF8'", "SET datestyle = 'ISO, MDY'", "SET timezone = 'UTC'"] {
        client.query(sql).succeeded();
    }
    client.query("SET intervalstyle = 'postgres'").succeeded();
    for sql in ["BEGIN", "UPDATE t SET n = n"] {
        client.query(sql).succeeded();
    }
    values.push(execute(&mut client));
    client.query("COMMIT").succeeded();
    values.push(execute(&mut client));
    values
}

#[test]
fn prepared_literals_keep_their_meaning_on_each_node() {
    for mode in ["session", "transaction"] {
        let fixture = Fixture::new("literals", |conf| {
            reads_on_node_1(conf).set("pool_mode", mode).set("num_init_children", "1")
        });
        for is_simple in [true, false] {
            let direct =
                execute_with_other_settings(&fixture.cluster.target(0, &fixture.database), is_simple);
            assert!(direct[0].starts_with("233 31 1590980400"), "{direct:?}");
            assert_eq!(direct, vec![direct[0].clone(); 3]);
            assert_eq!(execute_with_other_settings(&fixture.target(), is_simple), direct, "{mode}");
        }
    }
}

#[test]
fn pooled_sessions_do_not_share_literals() {
    let fixture = Fixture::new("shared_literals", |conf| {
        let conf = reads_on_node_1(conf).set("pool_mode", "transaction").set("max_pool", "1");
        conf.set("num_init_children", "1").set("sessions_per_child", "8")
    });
    let zones = ["UTC", "Asia/Tokyo"];
    let mut clients = zones.map(|_| fixture.client());
    for (client, zone) in clients.iter_mut().zip(zones) {
        client.query(&format!("SET timezone = '{zone}'")).succeeded();
        client.parse("s", "SELECT extract(epoch FROM timestamptz '2020-06-01 12:00')::int").sync();
        client.send().read_until_ready().succeeded();
        // Now the sessions are equal, and use the same connections.
        client.query("SET timezone = 'Europe/Vienna'").succeeded();
    }
    for _ in 0..2 {
        for (client, expected) in clients.iter_mut().zip(["1591012800", "1590980400"]) {
            let reply = client.bind("", "s", &[]).execute("", 0).sync().send().read_until_ready();
            assert_eq!(reply.succeeded().value().unwrap(), expected);
        }
    }
}

#[test]
fn tables_are_found_in_each_encoding() {
    let fixture = Fixture::new("encoded_names", reads_on_node_1);
    let port = |node: usize| fixture.cluster.nodes[node].port.to_string();
    fixture.cluster.prepare(
        &fixture.database,
        "CREATE UNLOGGED TABLE \"ué\" (); CREATE TABLE \"lé\" (); CREATE UNLOGGED TABLE \"uソ\" ();
         CREATE TABLE \"lソ\" (); CREATE UNLOGGED TABLE \"u€\" (); CREATE TABLE \"l€\" ()",
    );
    for (encoding, letter, _) in LETTERS {
        let mut client = connect(&fixture.target(), encoding);
        for (sql, node) in [
            ("SELECT inet_server_port() FROM (SELECT count(*) FROM \"u?\") c", 0),
            ("SELECT inet_server_port() FROM (SELECT count(*) FROM \"l?\") c", 1),
        ] {
            assert_eq!(run(&mut client, sql, letter, true).value().unwrap(), port(node), "{encoding}: {sql}");
        }
    }
}

#[test]
fn literals_keep_the_settings_of_their_batch() {
    let fixture = Fixture::new("batch_literals", reads_on_node_1);
    let mut client = fixture.client();
    for sql in
        ["SET datestyle = 'ISO, DMY'", "SELECT '01/02/2020'::date FROM t", "SET datestyle = 'ISO, MDY'"]
    {
        let name = if sql.starts_with("SELECT") { "s" } else { "" };
        client.parse(name, sql).bind("", name, &[]).execute("", 0);
    }
    client.sync().send().read_until_ready().succeeded();
    let reply = client.bind("", "s", &[]).execute("", 0).sync().send().read_until_ready();
    assert_eq!(reply.succeeded().value().as_deref(), Some("2020-02-01"));
}

#[test]
fn literals_keep_their_settings_on_a_node_that_gets_them_in_the_same_batch() {
    let fixture = Fixture::new("literals_in_batch", reads_on_node_1);
    for (text, set, expected) in [
        ("SELECT length('é')", "SET client_encoding = 'LATIN1'", "1"),
        ("SELECT '01/02/2020'::date", "SET datestyle = 'ISO, DMY'", "2020-01-02"),
    ] {
        let mut client = fixture.client();
        client.query("SET datestyle = 'ISO, MDY'").succeeded();
        // The read is parsed on node 1. Its description comes from node 0, where the batch is after SET.
        client.parse("s", text).parse("", set).bind("", "", &[]).execute("", 0).describe('S', "s");
        client.sync().send().read_until_ready().succeeded();
        client.query("BEGIN").succeeded();
        client.query("UPDATE t SET n = n").succeeded();
        let reply = client.bind("", "s", &[]).execute("", 0).sync().send().read_until_ready();
        assert_eq!(reply.succeeded().value().as_deref(), Some(expected), "{set}");
        let setting = set.split(' ').nth(1).unwrap();
        let value = set.split('\'').nth(1).unwrap();
        assert_eq!(client.query_value(&format!("SHOW {setting}")), value);
    }
}

mod hosts {
    use super::*;

    #[test]
    fn replicated_values_are_equal_in_each_encoding() {
        let cluster = independent_servers(2);
        let balancer = Balancer::start_unready(
            Conf::of(&cluster).set("backend_clustering_mode", "'native_replication'"),
        );
        let target = balancer.target("postgres");
        let create =
            "CREATE TABLE r (s text, a timestamptz DEFAULT now(), r float8 DEFAULT random(), b timestamptz)";
        Client::connect(&target).query(create).succeeded();
        for (encoding, letter, _) in LETTERS {
            for is_simple in [true, false] {
                let mut client = connect(&target, encoding);
                run(&mut client, "INSERT INTO r (s, b) VALUES ('?', clock_timestamp())", letter, is_simple);
            }
        }
        let rows = "SELECT string_agg(x::text, ' ' ORDER BY a) FROM r x";
        assert!(assert_equal_on_nodes(&cluster, &[0, 1], rows).contains("ソ"));
        let mut client = Client::connect(&target);
        assert_eq!(client.query("INSERT INTO r some new syntax").error_code(), "42601");
        // Longer than the texts that other sessions parse.
        let long = format!("INSERT INTO r (s, b) VALUES ('{}', now())", "x".repeat(2 << 20));
        client.query(&long).succeeded();
        client.extended(&long, &[]).succeeded();
        assert_equal_on_nodes(&cluster, &[0, 1], &rows.replace("x::text", "md5(x::text)"));
    }
}
