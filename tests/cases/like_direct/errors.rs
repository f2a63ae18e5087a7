//! Errors that pgbalancer raises in PostgreSQL's place, and those that it must not raise.

use std::cell::RefCell;
use std::time::Duration;

use super::{await_sleep, clients, direct, on_both, one_connection, start};
use crate::harness::message::Reply;
use crate::harness::{Client, ConnectTarget};
use crate::harness::{process, wait};

/// Checks that the errors of a case have the fields of the server's, apart from the line in its source.
fn assert_same_errors(schema: &str, case: impl Fn(&ConnectTarget) -> Vec<Reply>) {
    let fields = |reply: &Reply| {
        let error = reply.messages.iter().find(|message| message.kind == 'E').unwrap();
        let all = error.body.split(|byte| *byte == 0).filter(|field| !field.starts_with(b"L"));
        all.map(String::from_utf8_lossy).collect::<Vec<_>>().join("|")
    };
    let results = RefCell::new(Vec::new());
    on_both(schema, one_connection, |target| {
        results.borrow_mut().push(case(target).iter().map(fields).collect::<Vec<_>>())
    });
    assert_eq!(results.borrow()[0], results.borrow()[1]);
}

#[test]
fn errors_of_statements_have_the_fields_of_the_server() {
    assert_same_errors("", |target| {
        let [mut client, mut other] = clients(target);
        client.parse("s", "SELECT * FROM t").describe('S', "s").sync().send().read_until_ready().succeeded();
        other.run(&["ALTER TABLE t ADD m int"]);
        let mut errors = vec![client.bind("", "s", &[]).execute("", 0).sync().send().read_until_ready()];

        client.run(&["BEGIN"]);
        // After this error pgbalancer answers for the transaction.
        client.query("PGPOOL SET no_such_parameter = 1");
        errors.push(client.query("SELECT 1"));
        errors.push(client.parse("s", "ROLLBACK").sync().send().read_until_ready());
        errors
            .extend(["", "missing"].map(|name| client.bind("", name, &[]).sync().send().read_until_ready()));
        errors
    });
}

#[test]
fn error_behind_a_reset_has_its_position_in_the_text_of_the_client() {
    assert_same_errors("", |target| {
        let options = [
            ("application_name", "first"),
            ("application_name", "second"),
            ("options", "-c search_path=own"),
        ];
        let clients = options.map(|option| Client::try_connect(target, &[option]).unwrap());
        let texts =
            ["RESET ALL; SELECT 'äöü'; RESET ALL; SELECT missing; RESET ALL", "RESET ALL;SELEC 1; RESET ALL"];
        clients.into_iter().flat_map(|mut client| texts.map(|text| client.query(text))).collect()
    });
}

#[test]
fn errors_that_interrupt_have_the_fields_of_the_server() {
    assert_same_errors("", |target| {
        let [mut idle, mut terminated, mut sleeper, mut other] = clients(target);
        idle.run(&["SET idle_in_transaction_session_timeout = 10", "BEGIN"]);
        other.run(&[&format!("SELECT pg_terminate_backend({})", terminated.pid)]);
        sleeper.simple("SELECT pg_sleep(60)").send();
        await_sleep(target);
        // In a full pool it is cancelled before it reaches a server.
        other.simple("SELECT pg_sleep(60)").send();
        crate::harness::wait::until_true("the cancellation", || {
            other.cancel();
            other.has_unread_data()
        });
        sleeper.cancel();
        [&mut idle, &mut terminated, &mut other].map(|client| client.read_until('E')).into()
    });
}

#[test]
fn client_cannot_close_the_statements_of_others() {
    let names = "CREATE FUNCTION names() RETURNS SETOF text LANGUAGE sql AS 'SELECT name FROM pg_prepared_statements'";
    on_both(names, one_connection, |target| {
        let [mut client, mut other] = clients(target);
        client.parse("s", "SELECT n FROM t").describe('S', "s").sync().send().read_until_ready().succeeded();
        for way in ["", "DEALLOCATE :name", "DO $$BEGIN EXECUTE 'DEALLOC' || 'ATE :name'; END$$", "SELECT"] {
            for _ in 0..3 {
                other.run(&["SELECT 1"]);
                client.bind("", "s", &[]).execute("", 0).sync().send().read_until_ready().succeeded();
            }
            for name in other.query("SELECT names()").column("names") {
                match way {
                    "" => other.close('S', &name).sync().send().read_until_ready(),
                    sql => other.query(&sql.replace(":name", &name)),
                };
            }
        }
    });
}

#[test]
fn update_of_an_extension_is_the_first_statement_of_its_process() {
    let schema = "CREATE EXTENSION hstore VERSION '1.4'; CREATE FUNCTION note() RETURNS event_trigger LANGUAGE plpgsql
        AS 'BEGIN UPDATE public.t SET n = pg_backend_pid(); END'; CREATE EVENT TRIGGER note ON ddl_command_end EXECUTE FUNCTION note()";
    on_both(schema, one_connection, |target| {
        let used = Client::connect(target).query_value("SELECT pg_backend_pid() + 0");
        Client::connect(target).run(&["ALTER EXTENSION hstore UPDATE"]);
        assert_ne!(direct(target).query_value("TABLE t"), used);
    });
}

#[test]
fn read_only_endpoint_accepts_a_default_of_read_write_and_stays_read_only() {
    let port = crate::harness::ports::free();
    let fixture = start("", |conf| conf.set("read_only_port", &port.to_string()));
    let mut client = Client::connect(&ConnectTarget { port, ..fixture.target() });
    let sql = "SET SESSION CHARACTERISTICS AS TRANSACTION READ WRITE";
    assert_eq!(client.query(sql).kinds(), "CZ");
    assert_eq!(client.extended(sql, &[]).tags(), ["SET"]);
    assert_eq!(client.query(&format!("{sql}; SHOW default_transaction_read_only")).value().unwrap(), "on");
    assert_eq!(client.query("DELETE FROM t").error_code(), "25006");
}

/// PDO closes its scrollable cursors in this way.
#[test]
fn close_message_ends_a_held_cursor_and_its_pin() {
    on_both(
        "",
        |conf| conf.weights([0, 1, 0]).set("default_pool_size", "1"),
        |target| {
            let [mut client, mut other] = clients(target);
            let declare = "DECLARE c CURSOR WITH HOLD FOR SELECT 1";
            client.run(&[declare, "BEGIN"]);
            assert_eq!(client.query("SELECT 1 / 0").error_code(), "22012");
            let reply = client.close('P', "c").sync().send().read_until_ready();
            assert_eq!((reply.kinds().as_str(), reply.status()), ("3Z", 'E'));
            assert_eq!(client.query(declare).error_code(), "25P02");
            client.run(&["ROLLBACK", declare]);
            client.close('P', "c").sync().send().read_until_ready().succeeded();
            other.run(&[declare]);
        },
    );
}

#[test]
fn notification_before_an_unlisten_arrives() {
    on_both(
        "",
        |conf| conf,
        |target| {
            let (mut client, mut sender) = (Client::connect(target), direct(target));
            client.run(&["LISTEN news"]);
            let shared = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'pgbalancer listener'";
            let late: Option<i32> = sender.query(shared).value().map(|pid| pid.parse().unwrap());
            late.into_iter().for_each(process::stop);
            sender.run(&["NOTIFY news"]);
            client.simple("UNLISTEN *").send();
            wait::hold(Duration::from_millis(200));
            late.into_iter().for_each(process::resume);
            assert_eq!(client.read_until_ready().kinds(), "ACZ");
        },
    );
}

mod hosts {
    use crate::harness::balancer::Conf;
    use crate::harness::{Balancer, Client, Cluster};

    #[test]
    fn shutdown_that_is_noticed_after_the_restart_is_no_termination() {
        let cluster = Cluster::without_standbys();
        let balancer = Balancer::start(Conf::of(&cluster).set("health_check_period", "0"));
        let mut client = Client::connect(&balancer.target("postgres"));
        client.run(&["BEGIN", "SELECT txid_current()"]);
        balancer.freeze();
        cluster.primary().stop();
        cluster.primary().start();
        balancer.resume();
        client.assert_query_ends("SELECT 1", "08006");
    }
}
