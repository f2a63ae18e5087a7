//! `read_after_write = global` for reads that depend on definitions and name no written table.

use crate::cases::read_after_write::delayed;
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client};

/// DDL, and a read that fails or returns another value on a standby without it. `#`: number of the round.
const CASES: [(&str, &str, &str); 8] = [
    ("ALTER TYPE mood ADD VALUE 'v#'", "SELECT 'v#'::mood", "v#"),
    ("ALTER TYPE mood ADD VALUE 'w#'", "SELECT 'w#'::mood FROM quiet", "w#"),
    ("CREATE DOMAIN d# AS int", "SELECT 7::d#", "7"),
    ("CREATE OR REPLACE FUNCTION f() RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT #'", "SELECT f()", "#"),
    ("CREATE TABLE t# (n int)", "SELECT 't#'::regclass", "t#"),
    ("ALTER TABLE t# RENAME TO u#", "SELECT count(*) FROM u#", "0"),
    ("COMMENT ON TABLE quiet IS 'c#'", "SELECT obj_description('quiet'::regclass, 'pg_class')", "c#"),
    ("SELECT 1 AS n INTO s#", "SELECT 's#'::regclass FROM quiet", "s#"),
];

#[test]
fn read_after_write_global_covers_definitions() {
    let cluster = delayed(["100ms", "100ms"]);
    cluster.prepare("postgres", "CREATE TYPE mood AS ENUM ()");
    for (number, mode) in ["session", "transaction"].into_iter().enumerate() {
        let conf =
            Conf::of(&cluster).weights([0, 1, 1]).set("read_after_write", "global").set("pool_mode", mode);
        let balancer = Balancer::start(conf);
        let target = balancer.target("postgres");
        let (mut writer, mut reader) = (Client::connect(&target), Client::connect(&target));
        for (change, read, expected) in CASES {
            for (extended, round) in [(false, 2 * number + 1), (true, 2 * number + 2)] {
                let [change, read, expected] =
                    [change, read, expected].map(|text| text.replace('#', &round.to_string()));
                writer.query(&change).succeeded();
                for client in [&mut writer, &mut reader] {
                    let reply = if extended { client.extended(&read, &[]) } else { client.query(&read) };
                    let value = reply.succeeded().value();
                    assert_eq!(value.as_deref(), Some(&*expected), "{change}; {read}, pool_mode = {mode}");
                }
            }
        }
    }
}
