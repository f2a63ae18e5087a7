//! `native_replication` and `snapshot_isolation`: compares the nodes that receive each statement through
//! pgpool-II and pgbalancer, by the logs of the servers.

use std::path::PathBuf;

use super::PGPOOL;
use crate::harness::balancer::{Conf, Program};
use crate::harness::{Balancer, Client, Cluster};
use crate::hosts::native_replication::{assert_equal_on_nodes, checksum_query};

/// Statements, each with a unique number.
const STATEMENTS: &[&str] = &[
    "CREATE TABLE d (n int /* 9001 */)",
    "INSERT INTO d VALUES (9002)",
    "INSERT INTO d VALUES (9003), ('x')",
    "UPDATE d SET n = 9004",
    "SELECT 9005 FROM d",
    "BEGIN",
    "SELECT 9006 FROM d",
    "DELETE FROM d WHERE n = 9007",
    "SELECT 9008 FROM d",
    "SELECT 9009 FROM d FOR UPDATE",
    "SAVEPOINT s9010",
    "COMMIT",
    "SELECT 9011, random()",
    "TRUNCATE d /* 9012 */",
    "VACUUM d /* 9013 */",
    "SET application_name = 'a9014'",
    "COPY d TO STDOUT /* 9015 */",
    "EXPLAIN SELECT 9016",
];

/// For each mode the numbers of the statements that pgbalancer sends to other nodes, with the reason.
const DIFFERENCES: &[(&str, &[(&str, &str)])] = &[
    (
        "native_replication",
        &[
            ("9003", "a statement that fails on the main node is not sent to others"),
            ("9006", "all reads of a transaction go to the main node, where they see its writes"),
            ("9016", "EXPLAIN shows the plan of the main node"),
        ],
    ),
    (
        "snapshot_isolation",
        &[
            ("9003", "a statement that fails on the main node is not sent to others"),
            ("9008", "all reads of a transaction go to one node, even after a write"),
            ("9016", "EXPLAIN shows the plan of the main node"),
        ],
    ),
];

/// Returns for each number the nodes that have logged it.
fn nodes_of_each(program: Program, mode: &str) -> Vec<(String, Vec<usize>)> {
    let cluster = Cluster::private_with_standbys(None, 1);
    cluster.standbys().iter().for_each(|node| node.promote());
    let conf = Conf::drop_in(&cluster)
        .set("backend_clustering_mode", &format!("'{mode}'"))
        .set("backend_weight0", "0")
        .set("num_init_children", "2");
    let balancer = Balancer::start_program(program, conf, &[]);
    let mut client = Client::connect(&balancer.target("postgres"));
    for statement in STATEMENTS {
        client.query(statement);
    }
    client.terminate();
    let logs: Vec<String> = cluster.nodes.iter().map(|node| node.log.text()).collect();
    // The digits may also occur in the process ID of the line prefix, or within a port.
    let has_number = |log: &str, number: &str| {
        let messages = log.lines().filter_map(|line| line.splitn(6, '|').last());
        messages.flat_map(|text| text.split(|c: char| !c.is_ascii_digit())).any(|it| it == number)
    };
    let seen = |number: &str| (0..logs.len()).filter(|node| has_number(&logs[*node], number)).collect();
    (9001..=9016)
        .map(|number: u32| number.to_string())
        .map(|number| (number.clone(), seen(&number)))
        .collect()
}

#[test]
fn replicated_statements_reach_same_nodes_as_with_pgpool() {
    for (mode, differences) in DIFFERENCES {
        let theirs = nodes_of_each(Program::Pgpool(PathBuf::from(PGPOOL)), mode);
        let ours = nodes_of_each(Program::under_test(), mode);
        let differ = theirs.iter().zip(&ours).filter(|(their, our)| their != our);
        let differ: Vec<String> =
            differ.map(|(their, our)| format!("theirs {their:?}, ours {our:?}")).collect();
        let known = |line: &&String| differences.iter().any(|(number, _)| line.contains(number));
        let unknown: Vec<&String> = differ.iter().filter(|line| !known(line)).collect();
        assert!(unknown.is_empty(), "{mode}: {unknown:#?}");
        assert_eq!(differ.len(), differences.len(), "{mode}: a listed difference did not occur: {differ:#?}");
    }
}

/// Strings with several statements, and values that each node would choose differently.
const STRINGS: &[&str] = &[
    "CREATE TABLE r (n serial, x float8, at timestamptz DEFAULT now(), u uuid DEFAULT gen_random_uuid())",
    "INSERT INTO r (x) VALUES (1); INSERT INTO r (x) VALUES (2)",
    "BEGIN; INSERT INTO r (x) VALUES (3); COMMIT",
    "BEGIN; INSERT INTO r (x) VALUES (4); ROLLBACK; SELECT count(*) FROM r",
    "UPDATE r SET x = random()",
    "INSERT INTO r (x) SELECT random()",
    "INSERT INTO r (x, u) SELECT random(), gen_random_uuid() FROM generate_series(1, 5)",
    "INSERT INTO r (x) VALUES (5); SELECT 1/0; INSERT INTO r (x) VALUES (6)",
    "BEGIN; INSERT INTO r (x) VALUES (7)",
    "INSERT INTO r (x) VALUES (8); COMMIT; SELECT 1",
    "BEGIN; SELECT 1/0; COMMIT",
    "ROLLBACK; INSERT INTO r (x) VALUES (9)",
    "CREATE TABLE s (n int, at timestamptz DEFAULT clock_timestamp()); INSERT INTO s VALUES (1); DROP TABLE s",
    "SET work_mem = '5MB'; SHOW work_mem; RESET work_mem",
    "DELETE FROM r WHERE x = 8; VACUUM r",
];

/// Command tags, SQLSTATE and transaction status of a response.
type Outcome = (Vec<String>, Option<String>, char);

fn outcomes_of_strings(program: Program) -> Vec<Outcome> {
    let is_pgbalancer = matches!(program, Program::Pgbalancer(_));
    let cluster = Cluster::private_with_standbys(None, 1);
    cluster.standbys().iter().for_each(|node| node.promote());
    let conf = Conf::drop_in(&cluster)
        .set("backend_clustering_mode", "'native_replication'")
        .set("num_init_children", "2");
    let balancer = Balancer::start_program(program, conf, &[]);
    let mut client = Client::connect(&balancer.target("postgres"));
    let outcome = |text: &&str| {
        let reply = client.query(text);
        (reply.tags(), reply.error().map(|error| error.code), reply.status())
    };
    let outcomes = STRINGS.iter().map(outcome).collect();
    if is_pgbalancer {
        assert_equal_on_nodes(&cluster, &[0, 1], &checksum_query("r"));
        assert_equal_on_nodes(&cluster, &[0, 1], "SELECT count(DISTINCT u) = count(*) FROM r");
    }
    outcomes
}

/// pgpool-II accepts all these strings, too, but its responses end after the first statement.
#[test]
fn everyday_strings_have_the_results_of_one_server() {
    let theirs = outcomes_of_strings(Program::Pgpool(PathBuf::from(PGPOOL)));
    let direct = outcomes_of_strings(Program::Direct);
    let ours = outcomes_of_strings(Program::under_test());
    for (((text, their), direct), our) in STRINGS.iter().zip(theirs).zip(direct).zip(ours) {
        assert_eq!(our, direct, "{text}");
        assert_ne!(their.1.as_deref(), Some("0A000"), "pgpool-II: {text}");
    }
}
