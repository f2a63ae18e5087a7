//! Wire protocol, message by message: responses equal PostgreSQL's.

use std::time::Duration;

use super::directly_and_proxied;
use crate::harness::balancer::Conf;
use crate::harness::client::{Client, PROTOCOL_3_0};
use crate::harness::message::{Body, Reply};
use crate::harness::recording_proxy::RecordingProxy;
use crate::harness::{Balancer, ConnectTarget, server_version, shared, tools, wait};

const PROTOCOL_3_2: i32 = 0x3_0002;
const SSL_REQUEST: i32 = 80_877_103;
const GSSENC_REQUEST: i32 = 80_877_104;

#[test]
fn simple_queries_answer_with_the_same_messages() {
    let cases = [
        ("SELECT 1", "TDCZ"),
        ("", "IZ"),
        (";", "IZ"),
        ("SELECT 1; SELECT 2 WHERE false", "TDCTCZ"),
        ("SELECT 1; SELECT 1/0; SELECT 2", "TDCEZ"),
        ("SELEC", "EZ"),
        ("CREATE TEMP TABLE t (); DROP TABLE t", "CCZ"),
        ("/* only a comment */", "IZ"),
    ];
    directly_and_proxied("simple", |target| {
        let mut client = Client::connect(target);
        for (sql, kinds) in cases {
            assert_eq!(client.query(sql).kinds(), kinds, "{sql}");
        }
    });
}

#[test]
fn extended_queries_answer_with_the_same_messages() {
    directly_and_proxied("extended", |target| {
        let mut client = Client::connect(target);
        let reply = client.extended("SELECT $1::int + 1", &["41"]);
        assert_eq!((reply.kinds().as_str(), reply.value().as_deref()), ("12TDCZ", Some("42")));
        assert_eq!(client.extended("CREATE TEMP TABLE t (a int)", &[]).kinds(), "12nCZ");
        assert_eq!(client.extended("", &[]).kinds(), "12nIZ");

        client.parse("s", "SELECT generate_series(1, $1::int)").describe('S', "s").sync();
        assert_eq!(client.send().read_until_ready().kinds(), "1tTZ");
        client.bind("p", "s", &["5"]).execute("p", 2).execute("p", 2).execute("p", 2).sync();
        assert_eq!(client.send().read_until_ready().kinds(), "2DDsDDsDCZ");
        client.close('S', "s").close('P', "never opened").sync();
        assert_eq!(client.send().read_until_ready().kinds(), "33Z");
    });
}

#[test]
fn flush_returns_the_responses_without_a_sync() {
    directly_and_proxied("flush", |target| {
        let mut client = Client::connect(target);
        client.parse("", "SELECT 7").flush().send();
        assert_eq!(client.read_until('1').kinds(), "1");
        client.bind("", "", &[]).execute("", 0).flush().send();
        assert_eq!(client.read_until('C').value().as_deref(), Some("7"));
        assert_eq!(client.sync().send().read_until_ready().kinds(), "Z");
    });
}

#[test]
fn a_pipeline_is_answered_in_order() {
    directly_and_proxied("pipeline", |target| {
        let mut client = Client::connect(target);
        for number in 0..200 {
            client.parse("", "SELECT $1").bind("", "", &[&number.to_string()]).execute("", 0).sync();
        }
        client.send();
        for number in 0..200 {
            assert_eq!(client.read_until_ready().value(), Some(number.to_string()));
        }
    });
}

#[test]
fn simple_queries_may_be_sent_ahead() {
    directly_and_proxied("ahead", |target| {
        let mut client = Client::connect(target);
        client
            .simple("BEGIN")
            .simple("SELECT 1/0")
            .simple("SELECT 1")
            .simple("ROLLBACK")
            .simple("SELECT 2")
            .send();
        let statuses: String = (0..5).map(|_| client.read_until_ready().status()).collect();
        assert_eq!(statuses, "TEEII");
    });
}

#[test]
fn an_error_in_a_pipeline_skips_to_the_next_sync() {
    directly_and_proxied("pipeline_error", |target| {
        let mut client = Client::connect(target);
        client.parse("", "SELECT 1").bind("", "", &[]).execute("", 0);
        client.parse("", "SELECT 1/0").bind("", "", &[]).execute("", 0);
        client.parse("", "SELECT 3").bind("", "", &[]).execute("", 0).sync();
        client.parse("", "SELECT 4").bind("", "", &[]).execute("", 0).sync();
        let reply = client.send().read_until_ready();
        assert!(["12DC12EZ", "12DC1EZ"].contains(&reply.kinds().as_str()), "{}", reply.kinds());
        assert_eq!(reply.error_code(), "22012");
        assert_eq!(client.read_until_ready().value().as_deref(), Some("4"));
    });
}

#[test]
fn errors_of_every_phase_leave_the_session_usable() {
    type Phase = fn(&mut Client) -> &mut Client;
    let cases: [(&str, Phase, &str); 9] = [
        ("parse: syntax", |client| client.parse("", "SELEC 1"), "42601"),
        ("parse: no such table", |client| client.parse("", "SELECT * FROM nowhere"), "42P01"),
        ("bind: no such statement", |client| client.bind("", "nobody", &[]), "26000"),
        ("bind: too few values", |client| client.parse("", "SELECT $1::int").bind("", "", &[]), "08P01"),
        ("bind: a bad value", |client| client.parse("", "SELECT $1::int").bind("", "", &["x"]), "22P02"),
        ("describe: no such statement", |client| client.describe('S', "nobody"), "26000"),
        ("describe: no such portal", |client| client.describe('P', "nobody"), "34000"),
        ("execute: no such portal", |client| client.execute("nobody", 0), "34000"),
        (
            "execute: division by zero",
            |client| client.parse("", "SELECT 1/(SELECT 0)").bind("", "", &[]).execute("", 0),
            "22012",
        ),
    ];
    directly_and_proxied("phases", |target| {
        let mut client = Client::connect(target);
        for (phase, send, code) in cases {
            send(&mut client).sync().send();
            let reply = client.read_until_ready();
            assert_eq!(reply.error_code(), code, "{phase}");
            assert_eq!(reply.status(), 'I', "{phase}");
            assert_eq!(client.query_value("SELECT 'usable'"), "usable", "after {phase}");
        }
    });
}

/// PostgreSQL describes statements without rows and closes statements even then. The statement has run on a standby,
/// and the transaction fails on the primary.
#[test]
fn failed_transaction_describes_statements_without_rows() {
    let cluster = shared();
    let database = cluster.database("failed_describe");
    let balancer = Balancer::start(Conf::of(cluster).with_fixed_read_node().weights([0, 1, 0]));
    balancer.wait_roles();
    for target in [cluster.target(0, &database), balancer.target(&database)] {
        let mut client = Client::connect(&target);
        client.parse("copy", "COPY pg_am TO STDOUT").describe('S', "copy").sync().send();
        assert_eq!(client.read_until_ready().kinds(), "1tnZ");
        client.query("BEGIN");
        client.query("INSERT INTO missing VALUES (1)");
        client.describe('S', "copy").close('S', "copy").sync().send();
        assert_eq!(client.read_until_ready().kinds(), "tn3Z");
        client.query("ROLLBACK");
        client.describe('S', "copy").sync().send();
        assert_eq!(client.read_until_ready().error_code(), "26000");
    }
}

#[test]
fn describe_of_an_execute_gets_the_error_of_its_statement() {
    let database = shared().database("describe_execute");
    shared().prepare(&database, "CREATE TABLE t (n int)");
    let balancer = Balancer::start(Conf::of(shared()).weights([0, 1, 0]));
    for target in [shared().target(0, &database), balancer.target(&database)] {
        let mut client = Client::connect(&target);
        client.run(&["PREPARE q AS SELECT n FROM t", "SET search_path = nowhere"]);
        client.parse("", "EXECUTE q").bind("", "", &[]).describe('P', "").execute("", 0);
        let reply = client.sync().send().read_until_ready();
        assert_eq!((reply.kinds().as_str(), reply.error_code().as_str()), ("12EZ", "42P01"));
    }
}

/// The statements were parsed on another node than that of the failed transaction. At most their portals were described.
#[test]
fn failed_transaction_knows_undescribed_statements() {
    let database = shared().database("failed_undescribed");
    shared().prepare(&database, "CREATE TABLE t (n int)");
    let conf = Conf::of(shared()).with_fixed_read_node().weights([0, 1, 0]).set("pool_mode", "session");
    let balancer = Balancer::start(conf);
    let in_pieces = RecordingProxy::in_pieces(&balancer.target(&database), 3);
    for target in [shared().target(0, &database), balancer.target(&database), in_pieces.target().clone()] {
        let mut client = Client::connect(&target);
        for (sql, description, wrong_values) in [
            ("DELETE FROM t WHERE '$1' = 'returning'", "tnZ", &["1"][..]),
            ("DROP TABLE t", "tnZ", &["1"]),
            ("DELETE FROM t WHERE n = $1 OR n = $2 RETURNING n", "EZ", &[]),
        ] {
            client.close('S', "s").parse("s", sql);
            if sql.starts_with("DROP") {
                client.bind("", "s", &[]).describe('P', "");
            }
            client.sync().send().read_until_ready().succeeded();
            client.run(&["BEGIN READ ONLY"]);
            assert_eq!(client.query("SELECT 1 / 0").error_code(), "22012");
            assert_eq!(
                client.describe('S', "s").sync().send().read_until_ready().kinds(),
                description,
                "{sql}"
            );
            let right_values = if wrong_values.is_empty() { &["1", "2"][..] } else { &[] };
            for (values, code) in [(wrong_values, "08P01"), (right_values, "25P02")] {
                let reply = client.bind("", "s", values).sync().send().read_until_ready();
                assert_eq!(reply.error_code(), code, "{sql}");
            }
            client.run(&["ROLLBACK"]);
        }
    }
}

#[test]
fn an_error_in_a_transaction_fails_it_until_rollback() {
    directly_and_proxied("failed", |target| {
        let mut client = Client::connect(target);
        assert_eq!(client.query("BEGIN").status(), 'T');
        assert_eq!(client.query("SELECT 1/0").status(), 'E');
        assert_eq!(client.query("SELECT 1").error_code(), "25P02");
        assert_eq!(client.extended("SELECT 1", &[]).error_code(), "25P02");
        let commit = client.query("COMMIT");
        assert_eq!((commit.tags(), commit.status()), (vec!["ROLLBACK".to_owned()], 'I'));
    });
}

#[test]
fn notices_come_before_the_end_of_their_statement() {
    directly_and_proxied("notice", |target| {
        let mut client = Client::connect(target);
        let reply = client.query("DO $$ BEGIN RAISE NOTICE 'one'; RAISE WARNING 'two'; END $$");
        assert_eq!(reply.kinds(), "NNCZ");
        let texts: Vec<String> = reply.notices().into_iter().map(|notice| notice.message).collect();
        assert_eq!(texts, ["one", "two"]);
    });
}

#[test]
fn a_notification_reaches_an_idle_listener() {
    directly_and_proxied("notify", |target| {
        let mut listener = Client::connect(target);
        listener.query("LISTEN news").succeeded();
        Client::connect(target).query("NOTIFY news, 'hello'").succeeded();
        // The notification arrives although no query was sent since.
        let message = listener.read().unwrap();
        assert_eq!(message.kind, 'A');
        assert_eq!(&message.body[4..], b"news\0hello\0");
    });
}

#[test]
fn parameters_are_reported_at_start_and_when_they_change() {
    directly_and_proxied("parameter", |target| {
        let options =
            [("application_name", "probe"), ("options", "-c geqo_threshold=7"), ("TimeZone", "Asia/Tokyo")];
        let mut client = Client::try_connect(target, &options).unwrap();
        assert_eq!(client.parameters["application_name"], "probe");
        assert_eq!(client.parameters["TimeZone"], "Asia/Tokyo");
        assert!(client.parameters["server_version"].starts_with(|first: char| first.is_ascii_digit()));
        assert_eq!(client.query_value("SHOW geqo_threshold"), "7");
        client.query("SET application_name = 'changed'").succeeded();
        assert_eq!(client.parameters["application_name"], "changed");
        client.query("RESET application_name").succeeded();
        assert_eq!(client.parameters["application_name"], "probe");
    });
}

#[test]
fn invalid_startup_option_is_rejected_as_by_the_server() {
    directly_and_proxied("bad_option", |target| {
        let refused = Client::try_connect(target, &[("no_such_parameter", "1")]).err().expect("a refusal");
        assert_eq!((refused.severity.as_str(), refused.code.as_str()), ("FATAL", "42704"));
        let refused =
            Client::try_connect(&target.with_database("no_such_database"), &[]).err().expect("a refusal");
        assert_eq!(refused.code, "3D000");
        Client::connect(target).query("SELECT 1").succeeded();
    });
}

#[test]
fn a_function_call_message_is_answered() {
    const INT4PL: i32 = 177;
    directly_and_proxied("function", |target| {
        let mut client = Client::connect(target);
        let call = Body::default().int32(INT4PL).int16(0).int16(2);
        let call = call.int32(2).bytes(b"40").int32(1).bytes(b"2").int16(0);
        let reply = client.message('F', call).send().read_until_ready();
        assert_eq!(reply.kinds(), "VZ");
        assert_eq!(&reply.messages[0].body[4..], b"42");
    });
}

#[test]
fn encryption_requests_are_declined_and_the_session_goes_on() {
    directly_and_proxied("encryption", |target| {
        let mut client = Client::open(target);
        for request in [GSSENC_REQUEST, SSL_REQUEST] {
            client.send_packet(&request.to_be_bytes());
            let answer = client.read_bytes(1).unwrap();
            if answer == b"S" || answer == b"G" {
                return; // a PostgreSQL server with encryption; pgbalancer has none configured here
            }
            assert_eq!(answer, b"N");
        }
        let start = Body::default().int32(PROTOCOL_3_0).text("user").text(&target.user);
        client.send_packet(&start.text("database").text(&target.database).bytes(&[0]).0);
        client.read_until_ready();
    });
}

#[test]
fn protocol_3_2_is_served_or_negotiated() {
    directly_and_proxied("minor", |target| {
        let mut client = Client::start(target, PROTOCOL_3_2, &[("_pq_.made_up", "1")]).unwrap();
        let negotiated = client.greeting.iter().find(|message| message.kind == 'v');
        let body = &negotiated.expect("NegotiateProtocolVersion for the unknown option").body;
        assert!(body.ends_with(b"_pq_.made_up\0"), "{body:?}");
        assert_eq!(client.query_value("SELECT 1"), "1");
        assert!(client.key.len() >= 4);
    });
}

#[test]
fn invalid_packets_close_only_their_own_connection() {
    directly_and_proxied("garbage", |target| {
        let mut other = Client::connect(target);
        for packet in
            [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0, 0, 0, 0, 0, 0, 0, 0], &[0x7f, 0xff, 0xff, 0xff, 0, 3, 0, 0]]
        {
            let mut client = Client::open(target);
            client.send_raw(packet);
            assert!(client.is_closed_within(Duration::from_secs(5)), "{packet:?}");
        }
        let mut client = Client::connect(target);
        client.message('?', Body::default()).send();
        assert!(client.is_closed_within(Duration::from_secs(5)));
        assert_eq!(other.query_value("SELECT 'here'"), "here");
    });
}

#[test]
fn clients_connect_over_ipv6_and_the_unix_socket() {
    let cluster = shared();
    let database = cluster.database("places");
    let balancer = Balancer::start(Conf::of(cluster).set("listen_addresses", "'*'"));
    let target = balancer.target(&database);
    let unix = balancer.unix_target(&database);
    let ipv6 = ConnectTarget { host: "::1".to_owned(), ..target };
    let machine_has_ipv6 = std::net::TcpListener::bind(("::1", 0)).is_ok();
    for target in [Some(unix), machine_has_ipv6.then_some(ipv6)].into_iter().flatten() {
        let ran = tools::run(tools::psql(&target).args(["-c", "SELECT 'in'"])).succeeded();
        assert_eq!(ran.out, "in\n", "{}", target.host);
    }
}

#[test]
fn an_idle_session_notices_the_end_of_its_server_process() {
    directly_and_proxied("terminated", |target| {
        let mut client = Client::connect(target);
        let pid = client.query_value("SELECT pg_backend_pid() + 0");
        Client::connect(&shared().target(0, "postgres"))
            .query(&format!("SELECT pg_terminate_backend({pid})"));
        wait::until_true("an error, the end, or another server process", || {
            if client.simple("SELECT pg_backend_pid() + 0").try_send().is_err() {
                return true;
            }
            let mut reply = Reply::default();
            while !reply.kinds().ends_with(['E', 'Z']) {
                let Ok(message) = client.read() else { return true };
                reply.messages.push(message);
            }
            reply.error().is_some() || reply.value().as_ref() != Some(&pid)
        });
    });
}

#[test]
fn simple_query_after_extended_messages_without_sync() {
    directly_and_proxied("within", |target| {
        Client::connect(target).query("CREATE TABLE t (n int); INSERT INTO t VALUES (1)").succeeded();
        let count = || Client::connect(target).query_value("SELECT count(*) FROM t");
        let mut client = Client::connect(target);
        // PostgreSQL 18 begins an implicit transaction block at the message after an Execute, and a simple query does not end it.
        let finish = |client: &mut Client| {
            let reply = client.read_until_ready();
            if reply.status() == 'T' && server_version::major() >= 18 {
                client.query("COMMIT").succeeded();
            }
            reply.kinds()
        };
        // After a read, after a write, and after a Parse and Describe without Execute.
        client.parse("", "SELECT n FROM t").bind("", "", &[]).execute("", 0).simple("SELECT 5").send();
        assert_eq!(finish(&mut client), "12DCTDCZ");
        client
            .parse("s", "INSERT INTO t VALUES (2)")
            .bind("", "s", &[])
            .execute("", 0)
            .simple("SELECT n FROM t")
            .send();
        assert_eq!(finish(&mut client), "12CTDDCZ");
        client.parse("r", "SELECT 6").describe('S', "r").simple("SELECT 7").sync().send();
        assert_eq!(
            (client.read_until_ready().kinds().as_str(), client.read_until_ready().kinds().as_str()),
            ("1tTTDCZ", "Z")
        );
        // Both parts are one transaction.
        client.bind("", "s", &[]).execute("", 0).simple("SELECT 1/0").send();
        assert_eq!(client.read_until_ready().kinds(), "2CEZ");
        assert_eq!(count(), "2");
        // After an error the simple query is skipped, like all messages up to the Sync.
        client
            .parse("", "SELECT 1/0")
            .bind("", "", &[])
            .execute("", 0)
            .simple("INSERT INTO t VALUES (3)")
            .sync()
            .send();
        assert_eq!(client.read_until_ready().kinds(), "1EZ");
        assert_eq!(count(), "2");
        client.parse("", "BEGIN").bind("", "", &[]).execute("", 0).simple("INSERT INTO t VALUES (4)").send();
        let reply = client.read_until_ready();
        assert_eq!((reply.kinds().as_str(), reply.status()), ("12CCZ", 'T'));
        client.bind("", "s", &[]).execute("", 0).simple("ROLLBACK").send();
        assert_eq!((client.read_until_ready().status(), count().as_str()), ('I', "2"));
        // The first part has been answered before the simple query is sent.
        client.parse("", "SELECT 8").bind("", "", &[]).execute("", 0).flush().send();
        assert_eq!(client.read_until('C').kinds(), "12DC");
        client.simple("SELECT 9").send();
        assert_eq!(client.read_until_ready().kinds(), "TDCZ");
    });
}

#[test]
fn failed_transaction_after_a_chained_one_can_be_ended() {
    directly_and_proxied("chained", |target| {
        let mut client = Client::connect(target);
        client.query("BEGIN ISOLATION LEVEL REPEATABLE READ").succeeded();
        client.query("SET TIME ZONE 'America/Lima'").succeeded();
        let chained =
            "ROLLBACK AND CHAIN; SET client_min_messages = 'error'; COMMIT AND CHAIN; FETCH 2 FROM nothing";
        assert_eq!(client.query(chained).status(), 'E');
        assert_eq!(client.query("ROLLBACK").tags(), ["ROLLBACK"]);
        assert_eq!(client.query_value("SHOW client_min_messages"), "error");
    });
}

#[test]
fn warnings_of_the_server_during_login_reach_the_client() {
    directly_and_proxied("greeting", |target| {
        let setting =
            format!("ALTER DATABASE {} SET default_text_search_config = 'missing'", target.database);
        Client::connect(target).query(&setting).succeeded();
        // The setting is invalid, which the server reports at each login. An existing server connection does
        // not know of it yet.
        let target = target.with_user("alice");
        for _ in 0..2 {
            let client = Client::connect(&target);
            let notices: Vec<String> =
                client.greeting.iter().filter(|m| m.kind == 'N').map(|m| m.report().severity).collect();
            assert_eq!(notices, ["WARNING"]);
            client.terminate();
        }
    });
}

/// Both the client and the server are behind a proxy that splits the messages.
#[test]
fn messages_may_arrive_one_byte_at_a_time() {
    let server = RecordingProxy::in_pieces(&shared().target(0, "postgres"), 1);
    let conf = Conf::of(shared()).without_node(1).without_node(2);
    let balancer = Balancer::start_unready(conf.set("backend_port0", &server.target().port.to_string()));
    let proxy = RecordingProxy::in_pieces(&balancer.target("postgres"), 1);
    let mut client = Client::connect(proxy.target());
    assert_eq!(client.query_value("SELECT 'simple'"), "simple");
    assert_eq!(client.extended("SELECT $1::text", &["extended"]).value().unwrap(), "extended");
    assert_eq!(client.query("SELECT 1/0").error_code(), "22012");
}
