//! Inputs for the tests of this area and of `proxy`.

use std::time::Instant;

use super::effects::Declarations;
use super::freshness::Moment;
use super::scope::NameScope;
use crate::statement::route_cache::Lookup;
use base::types::RoutingScope;
use sql::ParsedQuery;

/// Returns a lookup in the database `d`.
pub(crate) fn lookup<'a>(
    query: &'a ParsedQuery,
    scope: &'a NameScope,
    declared: &'a Declarations,
) -> Lookup<'a> {
    let arrival = Moment { epoch: u64::MAX, time: 1 };
    Lookup {
        is_read_only: false,
        query,
        dbname: "d",
        scope,
        routing: RoutingScope::default(),
        declared,
        arrival,
        now: Instant::now(),
        micros: 1,
    }
}
