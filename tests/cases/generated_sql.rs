//! Random statements from a grammar: parsing is deterministic and bounded in time and size.
//!
//! `MADE_SQL_SECONDS=600` sets the duration. The fuzz target `grammar` generates the same statements.

use std::time::{Duration, Instant};

use sql::{Kind, ParseOutcome, ParsedQuery, Statement, parse_query};

use crate::harness::seeds::{number, short_or_full};

#[path = "../fuzz/sql.rs"]
mod generator;

/// xorshift64*, as in pgbalancer.
struct Random(u64);

impl Random {
    fn bytes(&mut self) -> Vec<u8> {
        let mut next = || {
            self.0 ^= self.0 >> 12;
            self.0 ^= self.0 << 25;
            self.0 ^= self.0 >> 27;
            self.0.wrapping_mul(0x2545_F491_4F6C_DD1D)
        };
        let count = 1 + next() % 40;
        (0..count).flat_map(|_| next().to_ne_bytes()).collect()
    }
}

/// Number of names recorded for a statement and for the statement within it.
fn names(statement: &Statement) -> usize {
    let own = statement.relations.len()
        + statement.functions.len()
        + statement.written.len()
        + statement.drops.len();
    own + match &statement.kind {
        Kind::Prepare { inner, .. } | Kind::Declare { inner, .. } | Kind::Explain { inner, .. } => {
            names(inner)
        }
        _ => 0,
    }
}

fn check(text: &str) -> ParsedQuery {
    // Time in which other processes run does not count.
    let cpu_time = || Duration::from(nix::time::ClockId::CLOCK_PROCESS_CPUTIME_ID.now().unwrap());
    let began = cpu_time();
    sql::allow_long_texts();
    let found = parse_query(text);
    let took = cpu_time().saturating_sub(began);
    assert!(took < Duration::from_secs(2), "{took:?} for {text}");
    for statement in &found.statements {
        // At most 1000 names are recorded, written ones twice, and in addition all names in a list of DROP.
        assert!(names(statement) <= 2100 + text.matches(',').count(), "{} names in {text}", names(statement));
    }
    assert!(found == parse_query(text), "two calls differ: {text}");
    found
}

#[test]
fn generated_statements_are_parsed_within_bounds() {
    let seconds = number("MADE_SQL_SECONDS");
    let (mut random, began) = (Random(42), Instant::now());
    let (mut made, mut understood, mut reads) = (0_u64, 0_u64, 0_u64);
    loop {
        let found = check(&generator::make(&random.bytes()));
        made += 1;
        understood += u64::from(found.parse == ParseOutcome::Ok);
        reads += u64::from(found.statements.iter().any(|statement| statement.kind == Kind::Select));
        match seconds {
            Some(seconds) if began.elapsed() < Duration::from_secs(seconds) => {}
            None if made < short_or_full(1_000, 5_000) => {}
            _ => break,
        }
    }
    eprintln!("{made} texts, {understood} understood, {reads} with a read");
    assert!(
        understood > made / 4 && reads > made / 10,
        "{made} texts, {understood} understood, {reads} with a read"
    );
}
