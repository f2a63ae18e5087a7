//! Objects and sessions that a statement does not use keep it from no batch.

use crate::harness::crowd::Crowd;
use crate::harness::{Client, shared, wait};

/// Functions that a statement could call without their names.
const UNUSED: &str = "
    CREATE FUNCTION describe(anyelement) RETURNS text STABLE LANGUAGE sql AS 'SELECT $1::text';
    CREATE FUNCTION is_near(int, int) RETURNS bool STABLE LANGUAGE sql AS 'SELECT $1 - $2 < 2';
    CREATE OPERATOR ### (FUNCTION = is_near, LEFTARG = int, RIGHTARG = int);
    CREATE DOMAIN small AS int CHECK (is_near(VALUE, 0))";

const READ: &str = "SELECT t.v FROM t WHERE n = 1";

#[test]
fn unused_functions_prevent_no_batch() {
    let mut crowd = Crowd::new("unused_functions", 6);
    crowd.holder.run(&[UNUSED]);
    crowd.warm_up(&|client, _| _ = client.simple(READ));
}

#[test]
fn same_text_in_two_databases_is_batched() {
    let mut crowd = Crowd::with("two_databases", 10, |conf| conf.set("pool_concurrency", "1"));
    let database = shared().database("two_databases");
    shared().prepare(&database, "CREATE TABLE t AS SELECT 1 AS n, 7 AS v");
    let mut others = [(); 10].map(|()| Client::connect(&crowd.target.with_database(&database)));
    // The first text shows that the reads are batched at all.
    for other_read in ["SELECT v FROM t", READ] {
        wait::until_true(&format!("batches next to {other_read}"), || {
            let before = crowd.batched();
            // The worker finds all reads at once, in alternating order.
            crowd.balancer.freeze();
            for (client, other) in crowd.clients.iter_mut().zip(&mut others) {
                client.simple(READ).send();
                other.simple(other_read).send();
            }
            crowd.balancer.resume();
            for (client, other) in crowd.clients.iter_mut().zip(&mut others) {
                assert_eq!([client, other].map(|it| it.read_until_ready().value().unwrap()), ["10", "7"]);
            }
            crowd.batched() > before
        });
    }
}
