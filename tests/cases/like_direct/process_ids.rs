//! The process ID of a session names that session.

use super::{await_sleep, clients, on_both, one_connection};
use crate::harness::Client;

#[test]
fn each_session_has_its_own_id() {
    on_both("", one_connection, |target| {
        let mut all: [Client; 2] = clients(target);
        assert_ne!(all[0].pid, all[1].pid);
        for client in &mut all {
            let pid = client.pid.to_string();
            assert_eq!(client.query_value("SELECT pg_backend_pid()"), pid);
            assert_eq!(client.extended("select pg_catalog.pg_backend_pid() AS id", &[]).column("id"), [pid]);
            assert_eq!(
                client.query_value("SELECT count(*) FROM pg_stat_activity WHERE pid = pg_backend_pid()"),
                "1"
            );
        }
    });
}

#[test]
fn signal_reaches_its_session_if_the_caller_has_the_right() {
    on_both(
        "",
        |conf| conf.set("num_init_children", "2"),
        |target| {
            let [mut victim, mut caller] = clients(&target.with_user("alice"));
            let (mut stranger, superuser) =
                (Client::connect(&target.with_user("bob")), Client::connect(target));
            let terminate = |client: &Client| format!("SELECT pg_terminate_backend({})", client.pid);
            assert_eq!(stranger.query(&terminate(&victim)).error_code(), "42501");
            assert_eq!(caller.query(&terminate(&superuser)).error_code(), "42501");

            victim.simple("SELECT pg_sleep(60)").send();
            await_sleep(target);
            let reply = caller.extended("SELECT pg_cancel_backend($1)", &[&victim.pid.to_string()]);
            assert_eq!((reply.value().as_deref(), reply.notices().len()), (Some("t"), 0));
            assert_eq!(victim.read_until_ready().error_code(), "57014");

            assert_eq!(caller.query_value(&terminate(&victim)), "t");
            victim.assert_ends("57P01");
            crate::harness::wait::until_true("an unknown ID", || {
                caller.query_value(&terminate(&victim)) == "f"
            });
        },
    );
}

#[test]
fn database_can_be_dropped_after_its_sessions_were_terminated() {
    on_both("", one_connection, |target| {
        let (name, mut admin) = (format!("{}_2", target.database), Client::connect(target));
        admin.run(&[&format!("CREATE DATABASE {name}")]);
        let mut idle: [Client; 3] = clients(&target.with_database(&name));
        idle.iter_mut().for_each(|client| client.run(&["SELECT 1"]));
        admin.run(&[
            &format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'"),
            &format!("DROP DATABASE {name}"),
        ]);
    });
}
