//! The process ID that a client gets at login identifies its session everywhere.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

use super::fixture::{Fixture, reads_on_node_1};
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, shared, wait};

/// Sends a notification and returns the sender that the client sees.
fn notify(client: &mut Client) -> i32 {
    let mut reply = client.query("NOTIFY news").succeeded();
    let is_notification = |message: &crate::harness::message::Message| message.kind == 'A';
    let message = match reply.messages.iter().position(is_notification) {
        Some(at) => reply.messages.remove(at),
        None => client.read().unwrap(),
    };
    sender(&message)
}

fn sender(message: &crate::harness::message::Message) -> i32 {
    assert_eq!(message.kind, 'A');
    i32::from_be_bytes(message.body[..4].try_into().unwrap())
}

#[test]
fn session_has_one_process_id() {
    let fixture = Fixture::new("process_id", reads_on_node_1);
    let mut client = fixture.client();
    client.query("LISTEN news").succeeded();
    assert_eq!(notify(&mut client), client.pid);
    let own = client.pid.to_string();
    assert_eq!(client.query_value("SELECT pg_backend_pid()"), own);
    assert_eq!(client.extended("SELECT pg_backend_pid()", &[]).value(), Some(own));
}

/// django-pgmigrate finds the blockers of a migration in this way.
#[test]
fn session_pooling_gives_the_id_of_the_server_process() {
    let fixture = Fixture::new("real_process_id", |conf| reads_on_node_1(conf).set("pool_mode", "session"));
    let nap = "CREATE FUNCTION nap() RETURNS void STABLE LANGUAGE sql AS 'SELECT pg_sleep(60)'";
    fixture.cluster.prepare(&fixture.database, nap);
    let [mut migration, mut blocker, mut watcher] = [(); 3].map(|()| fixture.client());
    let [own, blocking] = [&mut migration, &mut blocker].map(|it| it.query_value("SELECT pg_backend_pid()"));
    assert_eq!(migration.extended("SELECT pg_backend_pid()", &[]).value().as_ref(), Some(&own));

    // The ID still reaches a read of its session on a standby.
    migration.simple("SELECT nap()").send();
    let asleep =
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
    wait::until_equal("1".to_owned(), || fixture.cluster.on_node(1, &fixture.database, asleep));
    assert_eq!(watcher.query_value(&format!("SELECT pg_cancel_backend({own})")), "t");
    assert_eq!(migration.read_until_ready().error_code(), "57014");

    blocker.run(&["BEGIN", "LOCK t IN ROW EXCLUSIVE MODE"]);
    migration.simple("ALTER TABLE t ADD m int").send();
    wait::until_equal(format!("{{{blocking}}}"), || {
        watcher.query_value(&format!("SELECT pg_blocking_pids({own})"))
    });
    assert_eq!(watcher.query_value(&format!("SELECT pg_terminate_backend({blocking})")), "t");
    migration.read_until_ready().succeeded();
}

#[test]
fn pooled_session_recognizes_its_notifications() {
    let fixture = Fixture::new("pooled_process_id", |conf| {
        let conf = reads_on_node_1(conf).set("pool_mode", "'transaction'");
        conf.set("num_init_children", "1").set("sessions_per_child", "8")
    });
    let (mut listener, mut other) = (fixture.client(), fixture.client());
    // The other session uses the server process of the listener's login.
    other.query("BEGIN").succeeded();
    other.query("INSERT INTO t VALUES (2)").succeeded();
    listener.query("LISTEN news").succeeded();
    assert_eq!(notify(&mut listener), listener.pid);
    other.query("NOTIFY news").succeeded();
    other.query("COMMIT").succeeded();
    assert_ne!(sender(&listener.read().unwrap()), listener.pid);
}

#[test]
fn pg_cancel_backend_reaches_a_read_on_a_standby() {
    let fixture = Fixture::new("cancel_by_pid", reads_on_node_1);
    // The function is declared STABLE, so that the sleep may run on a standby.
    fixture.cluster.prepare(
        &fixture.database,
        "CREATE FUNCTION nap() RETURNS void STABLE LANGUAGE sql AS 'SELECT pg_sleep(60)'",
    );
    let asleep = format!(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = '{}' AND wait_event = 'PgSleep'",
        fixture.database
    );
    let (mut client, mut other) = (fixture.client(), fixture.client());
    let of_activity = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE pid =";
    let among_others = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE pid IN ";
    for (call, is_bound) in [
        (among_others, false),
        ("SELECT pg_cancel_backend", false),
        ("SELECT pg_cancel_backend", true),
        (of_activity, false),
        (of_activity, true),
    ] {
        client.simple("SELECT nap()").send();
        wait::until_true("the read on the standby", || {
            fixture.cluster.on_node(1, "postgres", &asleep) == "1"
        });
        let pid = client.pid.to_string();
        let reply = match is_bound {
            true => other.extended(&format!("{call}($1)"), &[&pid]),
            false => other.query(&format!("{call}({pid})")),
        };
        assert_eq!(reply.succeeded().value().as_deref(), Some("t"));
        assert_eq!(client.read_until_ready().error_code(), "57014");
        assert_eq!(client.query_value("SELECT 1"), "1");
    }
}

/// Starts a proxy that removes `.project` from the names of users, as some providers do. Returns its port.
fn map_users(server_port: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        _ = std::io::copy(&mut from, &mut to);
        to.shutdown(Shutdown::Both)
    };
    let serve = move |mut client: TcpStream| {
        let (mut server, mut head) = (TcpStream::connect(("127.0.0.1", server_port))?, [0; 8]);
        client.read_exact(&mut head)?;
        let mut body = vec![0; usize::from(u16::from_be_bytes([head[2], head[3]])) - 8];
        client.read_exact(&mut body)?;
        if let Some(at) = body.windows(8).position(|it| it == b".project") {
            body.drain(at..at + 8);
        }
        server.write_all(&[&(body.len() as u32 + 8).to_be_bytes(), &head[4..], &body].concat())?;
        std::thread::scope(|scope| {
            scope.spawn(|| copy(&client, &server));
            copy(&server, &client)
        })
    };
    std::thread::spawn(move || {
        listener.incoming().flatten().for_each(|client| drop(std::thread::spawn(move || serve(client))));
    });
    port
}

#[test]
fn mapped_user_signals_only_its_own_sessions() {
    let conf = Conf::of(shared()).set("backend_port0", &map_users(shared().primary().port).to_string());
    let balancer = Balancer::start(conf.with_server_tls(false).set("load_balance_mode", "off"));
    let role = shared().database("mapped_signaler");
    let create = format!("DROP ROLE IF EXISTS {role}; CREATE ROLE {role} LOGIN IN ROLE pg_signal_backend");
    shared().prepare("postgres", &create);
    let connect = |user| Client::connect(&balancer.target(&role).with_user(&format!("{user}.project")));
    for (caller, owner, error) in
        [("alice", "alice", ""), ("alice", "bob", "42501"), (&role, "bob", ""), (&role, "postgres", "42501")]
    {
        let session = connect(owner);
        let reply = connect(caller).query(&format!("SELECT pg_cancel_backend({})", session.pid));
        let result = reply.error().map_or_else(|| reply.value().unwrap(), |it| it.code);
        assert_eq!(result, if error.is_empty() { "t" } else { error }, "{caller}, {owner}");
    }
}
