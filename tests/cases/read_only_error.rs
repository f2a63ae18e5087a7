//! Reads that a standby unexpectedly rejects are retried on the primary, unnoticed by the client.

use super::fixture::{Fixture, STANDBY, reads_on_node_1};
use crate::harness::Client;
use crate::harness::message::Reply;

/// A function that is declared STABLE but calls nextval() through code without a source.
const WRITING_STABLE_FUNCTION: &str =
    "CREATE SEQUENCE s; CREATE FUNCTION hidden(regclass) RETURNS bigint STABLE STRICT LANGUAGE internal AS 'nextval_oid';
    CREATE FUNCTION liar(n int) RETURNS bigint STABLE LANGUAGE sql
    AS 'SELECT hidden(''s'')'; CREATE TABLE later (n int); INSERT INTO later VALUES (1)";

fn start_fixture(topic: &str) -> Fixture {
    let fixture = Fixture::new(topic, reads_on_node_1);
    fixture.cluster.prepare(&fixture.database, WRITING_STABLE_FUNCTION);
    fixture.cluster.catch_up();
    fixture
}

#[test]
fn read_rejected_by_a_standby_is_retried_on_the_primary() {
    let fixture = start_fixture("refused");
    let direct = |run: &dyn Fn(&mut Client) -> Vec<Reply>| {
        let expected = run(&mut Client::connect(&fixture.cluster.target(0, &fixture.database)));
        let got = run(&mut fixture.client());
        let both = [expected, got].map(|replies| replies.iter().map(Reply::kinds).collect::<Vec<_>>());
        assert_eq!(both[0], both[1]);
    };
    direct(&|client| vec![client.query("SELECT liar(1)"), client.query("SELECT liar(1)")]);
    direct(&|client| vec![client.extended("SELECT liar(2)", &[]), client.extended("SELECT liar(2)", &[])]);
    // A named statement with several Binds, parsed in a batch after another one.
    direct(&|client| {
        client.parse("other", "SELECT n FROM t").parse("named", "SELECT liar(3)");
        client.bind("", "named", &[]).describe('P', "").execute("", 0).sync().send();
        let first = client.read_until_ready();
        client.bind("", "named", &[]).execute("", 0).sync().send();
        let second = client.read_until_ready();
        client.bind("", "other", &[]).execute("", 0).sync().send();
        vec![first, second, client.read_until_ready()]
    });
    // In a transaction, which continues.
    direct(&|client| {
        ["BEGIN", "SELECT n FROM t", "SELECT liar(4)", "SELECT n FROM t", "UPDATE t SET n = n", "COMMIT"]
            .map(|sql| client.query(sql))
            .into()
    });
    // With PREPARE and EXECUTE.
    direct(&|client| {
        ["PREPARE p AS SELECT liar(5)", "EXECUTE p", "EXECUTE p", "SELECT 1"]
            .map(|sql| client.query(sql))
            .into()
    });
    // A statement that fails on the primary as well returns that error.
    direct(&|client| vec![client.query("SELECT liar(6), 1 / (n - 1) FROM t"), client.query("SELECT 1")]);
    assert!(fixture.balancer.log_contains("backend 1 rejected a read as a standby, retrying on the primary"));
}

#[test]
fn rejection_decides_nothing_about_later_reads() {
    let fixture = start_fixture("refused_again");
    let mut client = fixture.client();
    for _ in 0..3 {
        client.query("SELECT liar(1)").succeeded();
        // After a row, the primary cannot take over.
        let late = client.query("SELECT CASE WHEN g > 1 THEN liar(g) END FROM generate_series(1, 2) g");
        assert_eq!(late.error().unwrap().code, "25006");
    }
    assert_eq!(fixture.balancer.log().matches("rejected a read as a standby").count(), 3);
    // The table is replaced by an unlogged one directly on the server.
    client.query("SELECT n FROM later").succeeded();
    fixture.cluster.on_primary(&fixture.database, "DROP TABLE later; CREATE UNLOGGED TABLE later (n int)");
    fixture.cluster.catch_up();
    client.query("SELECT n FROM later").succeeded();
    client.query("DROP TABLE later; CREATE TABLE later (n int)").succeeded();
    fixture.cluster.catch_up();
    let since = fixture.log_positions();
    client.query("SELECT n FROM later").succeeded();
    assert_eq!(fixture.nodes_that_ran("SELECT n FROM later", &since), STANDBY);
}
