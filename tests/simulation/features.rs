//! Optional features of a run: forced batches, aliases, read-only endpoints, rules and the query cache.

use state::shm::StatementRule;

use super::rng::Rng;
use super::scenario::Scenario;
use super::schedule::Micros;
use super::statement::Statement;

/// The only database on the servers.
pub(super) const DATABASE: &str = "d";

/// Setting in which the query at connect of an alias stores its name.
pub(super) const ALIAS_SETTING: &str = "sim.alias";

/// Port and database name that a client connects to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Endpoint {
    #[default]
    Plain,
    /// Another name for the database, with a query at connect.
    Alias,
    ReadOnlyName,
    ReadOnlyPort,
}

impl Endpoint {
    pub(super) fn database(self) -> &'static str {
        match self {
            Endpoint::Plain | Endpoint::ReadOnlyPort => DATABASE,
            Endpoint::Alias => "shop",
            Endpoint::ReadOnlyName => "reports",
        }
    }

    pub(super) fn is_read_only(self) -> bool {
        matches!(self, Endpoint::ReadOnlyName | Endpoint::ReadOnlyPort)
    }
}

/// Rules for statements, and the time in which they are in force.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    pub(super) from: Micros,
    pub(super) until: Micros,
    /// Limit for all statements; 0 is none.
    max_concurrent: u64,
    /// Reads of `ledger` are routed to the primary, otherwise to a standby.
    uses_primary: bool,
}

impl Rules {
    fn draw(dice: &mut Rng, scenario: &Scenario) -> Rules {
        let busy_time = scenario.steps * (scenario.pause / 2 + 4 * scenario.latency);
        let from = if dice.chance(50) { 0 } else { dice.below(busy_time) };
        let until = if dice.chance(60) { Micros::MAX } else { from + dice.between(1, busy_time) };
        Rules { from, until, max_concurrent: dice.below(3), uses_primary: dice.chance(50) }
    }

    /// Returns the rules for shared memory.
    pub(super) fn definitions(self) -> [StatementRule; 4] {
        let named = |name: &str| StatementRule { name: name.into(), ..StatementRule::default() };
        let of = |name, statement: Statement| StatementRule {
            fingerprint: sql::fingerprint(statement.to_string().as_bytes()).key,
            ..named(name)
        };
        let Rules { max_concurrent, uses_primary, .. } = self;
        [
            StatementRule { rejects: true, ..of("read", Statement::Wide(1)) },
            StatementRule { rejects: true, ..of("write", Statement::WritingFunction(1)) },
            StatementRule {
                uses_primary,
                uses_standby: !uses_primary,
                ..of("route", Statement::SelectById(1))
            },
            StatementRule { max_concurrent, user: "u".into(), ..named("limit") },
        ]
    }

    /// True if the statement is blocked all the time from `start` to `end`.
    pub(super) fn must_block(self, statement: &Statement, start: Micros, end: Micros) -> bool {
        is_blocked(statement) && self.from < start && end < self.until
    }

    /// True if the statement is blocked at some time from `start` to `end`.
    pub(super) fn may_block(self, statement: &Statement, start: Micros, end: Micros) -> bool {
        is_blocked(statement) && self.from <= end && start <= self.until
    }
}

/// True if the rules reject the statement while they are in force.
pub(super) fn is_blocked(statement: &Statement) -> bool {
    matches!(statement, Statement::Wide(_) | Statement::WritingFunction(_))
}

/// The features of a run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Features {
    /// Waiting reads run in batches whatever their times are (`debug_batches`).
    forces_batches: bool,
    pub(super) has_cache: bool,
    has_alias: bool,
    read_only_endpoint: Option<Endpoint>,
    /// `read_only_fallback`.
    pub(super) has_fallback: bool,
    pub(super) rules: Option<Rules>,
}

impl Features {
    pub(super) fn draw(dice: &mut Rng, scenario: &Scenario) -> Features {
        let favours_batches = scenario.configuration.contains("pool_mode = transaction") && dice.chance(50);
        let read_only = *dice.pick(&[Endpoint::ReadOnlyName, Endpoint::ReadOnlyPort]);
        Features {
            forces_batches: favours_batches && !scenario.is_crowd && dice.chance(70),
            // Sessions with the cache join no batches.
            has_cache: dice.chance(if favours_batches { 5 } else { 25 }),
            has_alias: dice.chance(25),
            read_only_endpoint: dice.chance(25).then_some(read_only),
            has_fallback: dice.chance(50),
            rules: dice.chance(25).then(|| Rules::draw(dice, scenario)),
        }
    }

    /// Returns the endpoint of a client.
    pub(super) fn endpoint(&self, client: usize) -> Endpoint {
        match self.read_only_endpoint {
            Some(endpoint) if client % 3 == 1 => endpoint,
            _ if self.has_alias && client.is_multiple_of(2) => Endpoint::Alias,
            _ => Endpoint::Plain,
        }
    }

    /// Returns the lines for the configuration file.
    pub(super) fn configuration(&self) -> String {
        let (alias, read_only) = (Endpoint::Alias.database(), Endpoint::ReadOnlyName.database());
        let table = format!(
            "database_name0 = '{alias}'\ndatabase_dbname0 = '{DATABASE}'\n\
             database_connect_query0 = 'SET {ALIAS_SETTING} TO {alias}'\n\
             database_name1 = '{read_only}'\ndatabase_dbname1 = '{DATABASE}'\ndatabase_read_only1 = on\n\
             database_name2 = '*'\n"
        );
        let lines = [
            (self.forces_batches, "debug_batches = on\n"),
            (self.has_cache, "memory_cache_enabled = on\nmemqcache_maxcache = 16384\n"),
            (self.has_alias || self.read_only_endpoint == Some(Endpoint::ReadOnlyName), &table),
            (self.read_only_endpoint == Some(Endpoint::ReadOnlyPort), "read_only_port = 9997\n"),
            (self.has_fallback, "read_only_fallback = on\n"),
        ];
        lines.into_iter().filter_map(|(is_on, line)| is_on.then_some(line)).collect()
    }
}
