//! Reports what pgbalancer has saved since its start, which internal queries it has sent, and which reads could gain more.
//!
//! | Figure | Meaning | Measured in |
//! |---|---|---|
//! | plans | executions of statements that `auto_prepare` has prepared | `proxy/session/client/statistics.rs` |
//! | attempts | time of speculative executions that were given up | `proxy/session/auto_prepare/speculation/mod.rs`, read batches |
//! | logins | client logins minus server logins | `proxy/pool/on_server.rs` |
//! | round trips | requests that were answered without a server | `proxy/session/balanced/local.rs` |
//! | own work | logins and queries of pgbalancer itself | `auth/pgclient/cost.rs`, `Pool::count_own_queries` |
//!
//! The savings are counts and not times, because pgbalancer cannot see the CPU time of a server. Response times are no substitute: under
//! load they consist mostly of waiting, so an estimate from them is many times too high.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::IntoEnumIterator;

use super::standby_use::{StandbyUse, standby_use};
use super::statements::{millis, most_frequent, unprepared_counts};
use super::{Context, StatementFingerprint, TrackedStatement, tracked_statements};
use routing::statement::preparation::LONG_READ;
use state::config::Config;
use state::shm::{GainTime, Purpose, Segment, SessionCount, StatementCount, StatementTotals, Unprepared};

/// Number of reads that the report names.
const CANDIDATES: usize = 3;

/// Fewest unprepared calls of such a read. A rarer one would still be measured even if it were eligible.
const MIN_CALLS: u64 = 10;

/// Characters of a statement that a terminal shows at its start, and at its end.
const SHOWN_TEXT: usize = 48;

/// Fewest own queries for a warning.
const MANY_QUERIES: u64 = 10_000;

/// What this instance has saved since its start, and which internal queries it has sent.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct GainReport {
    /// The savings in one sentence.
    pub summary: String,
    /// Reads that `auto_prepare` has run as a prepared statement; null if `max_tracked_statements` is 0.
    pub saved_plans: Option<u64>,
    /// Response time lost by prepared forms that were given up.
    pub failed_attempts_ms: f64,
    /// `client_logins` minus `server_logins`, at least 0.
    pub saved_logins: u64,
    /// Requests that were answered without a server, such as a BEGIN or a hit of the query cache.
    pub saved_round_trips: u64,
    /// Statements of clients that the servers have run.
    pub client_statements: u64,
    /// Logins and queries of pgbalancer itself, by purpose.
    pub own_work: Vec<OwnWork>,
    /// Set if clients cause more such queries than they send statements; names the main cause and a remedy.
    pub warning: Option<String>,
    /// Waiting time that `describe_from_memory` could have saved; 0 while it is on.
    pub describe_from_memory_ms: f64,
    /// Logins of clients.
    pub client_logins: u64,
    /// Logins to servers for these clients.
    pub server_logins: u64,
    /// Highest number of clients, sampled each second.
    pub peak_clients: u64,
    /// Highest number of pooled connections to one server.
    pub peak_connections: u64,
    /// Up to three short, frequent reads that would gain most from preparation.
    pub candidates: Vec<GainCandidate>,
    /// The standbys' share of the recent reads; null without standbys, a primary or reads.
    pub standbys: Option<StandbyUse>,
}

/// Logins and queries of pgbalancer itself.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct OwnWork {
    /// `health_checks`, `replication_checks`, `catalog`, `passwords`, `login_checks`, `session_state`, `sequences`, `wal_positions`,
    /// `restoring`, `resets`, `attempts` or `other`.
    pub purpose: String,
    /// Logins to servers; `server_logins` does not include them.
    pub logins: u64,
    /// Queries.
    pub queries: u64,
}

/// A read that could gain from preparation.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct GainCandidate {
    /// As in the list of statements.
    pub fingerprint: String,
    /// Database name.
    pub database: String,
    /// User name.
    pub user: String,
    /// Text without literals and comments; empty without the role operator.
    pub text: String,
    /// Calls that were not prepared for this reason.
    pub calls: u64,
    /// Their share of the time of all statements. Preparation saves only a part of it.
    pub share: f64,
    /// Name of the reason why the read is not prepared, as in `PGPOOL EXPLAIN ROUTE`.
    pub obstacle: String,
    /// The reason in one sentence.
    pub explanation: String,
    /// What to do.
    pub remedy: String,
}

/// Returns the gain of all workers. The request must be allowed to see the counters of all statements.
pub fn gain(context: &Context<'_>) -> GainReport {
    let segment = context.segment;
    let statements = tracked_statements(context);
    let totals = (0..segment.sizes().workers).flat_map(|worker| segment.traffic.session_totals(worker));
    let (client_logins, statement_micros) = totals.fold((0_u64, 0_u64), |(logins, micros), it| {
        (logins + it.now.get(SessionCount::Logins), micros + it.now.statement_micros())
    });
    let client_statements: u64 =
        (0..segment.sizes().nodes).flat_map(|node| segment.traffic.latency(node)).sum();
    let server_logins = segment.gain.server_logins();
    let saved_logins = client_logins.saturating_sub(server_logins);
    let saved_round_trips = segment.gain.saved_round_trips();
    let time = |kind| segment.gain.micros(kind) as f64 / 1e3;
    let plans: u64 = statements.iter().map(|it| it.count(StatementCount::Prepared)).sum();
    let is_tracked = segment.sizes().statements > 0;
    let (peak_clients, peak_connections) = segment.connection_peaks();
    GainReport {
        summary: summary(is_tracked.then_some(plans), saved_logins, saved_round_trips),
        saved_plans: is_tracked.then_some(plans),
        failed_attempts_ms: time(GainTime::FailedSpeculations),
        saved_logins,
        saved_round_trips,
        client_statements,
        own_work: own_work(segment),
        warning: warning(|purpose| segment.gain.cost(purpose).queries, client_statements),
        describe_from_memory_ms: if context.config.describe_from_memory
            || !context.config.shares_connections()
        {
            0.0
        } else {
            time(GainTime::AvoidableDescriptions)
        },
        client_logins,
        server_logins,
        peak_clients,
        peak_connections,
        standbys: standby_use(context, &statements),
        candidates: candidates(context, &statements, statement_micros as f64 / 1e3),
    }
}

/// Returns the work of the servers for pgbalancer itself, for each purpose.
pub fn own_work(segment: &Segment) -> Vec<OwnWork> {
    let report = |purpose: Purpose| {
        let cost = segment.gain.cost(purpose);
        OwnWork { purpose: <&str>::from(purpose).to_owned(), logins: cost.logins, queries: cost.queries }
    };
    Purpose::iter().map(report).collect()
}

/// Returns [`GainReport::warning`].
fn warning(queries: impl Fn(Purpose) -> u64, client_statements: u64) -> Option<String> {
    let counts: Vec<_> =
        Purpose::iter().filter_map(|it| Some((queries(it), cause_and_remedy(it)?))).collect();
    let total: u64 = counts.iter().map(|(count, _)| count).sum();
    if total <= MANY_QUERIES.max(client_statements) {
        return None;
    }
    let (_, advice) = counts.iter().max()?;
    Some(format!(
        "{client_statements} statements of clients have caused {total} queries of pgbalancer. The largest part is for {advice}"
    ))
}

/// `None` for work that does not depend on the clients: beside an idle application, it is always large. Also for speculative
/// executions, whose commands are sent with the reads that they make faster.
fn cause_and_remedy(purpose: Purpose) -> Option<&'static str> {
    Some(match purpose {
        Purpose::HealthChecks | Purpose::ReplicationChecks | Purpose::Attempts | Purpose::Other => {
            return None;
        }
        Purpose::Catalog => {
            "the catalogs: avoid frequent DDL, and let each database keep a pooled connection."
        }
        Purpose::Passwords | Purpose::LoginChecks => {
            "checks of logins: raise login_cache_ttl, or let clients stay connected."
        }
        Purpose::SessionState => "the state that code may have left: PGPOOL EXPLAIN ROUTE names that code.",
        Purpose::Sequences => "lastval() and currval(): use INSERT … RETURNING.",
        Purpose::WalPositions => "read_after_write: choose a weaker mode, if the application allows that.",
        Purpose::Restoring => "the settings of sessions: make them defaults with ALTER ROLE.",
        Purpose::Resets => "reset_query_list: set pool_mode = transaction, or let clients stay connected.",
    })
}

/// Returns [`GainReport::summary`]. `plans` is `None` if statements are not tracked.
fn summary(plans: Option<u64>, logins: u64, round_trips: u64) -> String {
    let counted = |count: u64, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    let rest = format!("{} and {}", counted(logins, "login"), counted(round_trips, "round trip"));
    let Some(count) = plans else {
        return format!("Saved {rest}. Plans are not counted: max_tracked_statements is 0.");
    };
    format!("Saved {}, {rest}.", counted(count, "plan"))
}

/// A short read that is often not prepared, for a reason that users can remove.
struct UnpreparedRead<'a> {
    statement: &'a TrackedStatement,
    reason: Unprepared,
    /// Calls that were not prepared for this reason.
    calls: u64,
    median_ms: f64,
    mean_ms: f64,
}

/// Returns the reads that could gain most, in the order of their shares.
fn candidates(context: &Context<'_>, statements: &[TrackedStatement], server_ms: f64) -> Vec<GainCandidate> {
    // No read gets faster than the fastest one, so `SELECT 1` gains nothing. Medians ignore the waits for locks.
    let mut fastest = f64::MAX;
    let mut reads = Vec::new();
    for statement in statements.iter().filter(|it| it.label.is_read) {
        if let Some(totals) = statement.totals()
            && let Some(median_ms) = totals.percentile(0.5).map(millis)
        {
            fastest = fastest.min(median_ms);
            reads.extend(UnpreparedRead::new(statement, &totals, median_ms, context.config));
        }
    }
    let potential = |it: &UnpreparedRead<'_>| it.calls as f64 * (it.median_ms - fastest);
    reads.sort_by(|a, b| potential(b).total_cmp(&potential(a)));
    let mut best: Vec<_> =
        reads.iter().filter_map(|it| it.candidate(context, server_ms)).take(CANDIDATES).collect();
    best.sort_by(|a, b| b.share.total_cmp(&a.share));
    best
}

impl<'a> UnpreparedRead<'a> {
    fn new(
        statement: &'a TrackedStatement,
        totals: &StatementTotals,
        median_ms: f64,
        config: &Config,
    ) -> Option<Self> {
        let (reason, calls) = most_frequent(unprepared_counts(totals))?;
        let is_short = median_ms < f64::from(LONG_READ) * 1e3;
        // A reason that applies to less than a tenth of the calls is an exception, and its remedy would mislead.
        let is_frequent = calls >= MIN_CALLS.max(totals.get(StatementCount::Calls) / 10);
        if !is_short || !is_frequent || statement.label.fingerprint == 0 || advice(reason, config).is_none() {
            return None;
        }
        let mean_ms = millis(totals.get(StatementCount::Micros) as f64 / totals.timed_calls() as f64);
        Some(UnpreparedRead { statement, reason, calls, median_ms, mean_ms })
    }

    fn candidate(&self, context: &Context<'_>, server_ms: f64) -> Option<GainCandidate> {
        let (explanation, remedy) = advice(self.reason, context.config)?;
        let label = &self.statement.label;
        Some(GainCandidate {
            fingerprint: StatementFingerprint(label.fingerprint).to_string(),
            database: label.database.to_string(),
            user: label.user.to_string(),
            text: self.statement.text(context),
            calls: self.calls,
            share: self.mean_ms * self.calls as f64 / server_ms.max(f64::MIN_POSITIVE),
            obstacle: self.reason.to_string(),
            explanation: explanation.to_owned(),
            remedy: remedy.to_owned(),
        })
    }
}

/// Explains to users why a read is not prepared, and what they can do about it. `None` if a change would gain nothing.
fn advice(reason: Unprepared, config: &Config) -> Option<(&'static str, &'static str)> {
    Some(match reason {
        Unprepared::Measuring | Unprepared::Long | Unprepared::Slower | Unprepared::Connection => {
            return None;
        }
        Unprepared::Configuration if !config.shares_connections() => (
            "Sessions do not share server connections.",
            "Set pool_mode = transaction and auto_prepare = on.",
        ),
        Unprepared::Configuration if !config.auto_prepare => {
            ("Automatic preparation is off.", "Set auto_prepare = on.")
        }
        Unprepared::Configuration => (
            "The configuration has prevented its preparation.",
            "Check the pool_mode of its database and user, and the query cache.",
        ),
        Unprepared::Statement => (
            "It locks rows, reads a system view or a special table, or calls a function that may have side effects.",
            "Run it less often, or prepare it in the application.",
        ),
        Unprepared::Session => (
            "Its session has state on the server, or its transaction is SERIALIZABLE or has run DDL.",
            "Run it outside of such transactions. bctl sessions shows the state.",
        ),
        Unprepared::Rule => (
            "A rule for statements prevents its preparation.",
            "Drop the rule if it is no longer needed: see bctl rules.",
        ),
        Unprepared::Function => (
            "A kept plan would contain the result of an IMMUTABLE function, or a literal such as 'now'.",
            "Declare the function STABLE, unless an index needs it. Write now() for 'now'.",
        ),
        Unprepared::Unbounded => (
            "A bad plan could not be given up in time.",
            "Run it outside of a transaction and with a timeout of at least 1 s, or prepare it in the application.",
        ),
        Unprepared::Audited => (
            "An extension such as pgaudit records or matches its literals.",
            "Send its values as parameters, if the extension does not need them.",
        ),
        Unprepared::Tables => (
            "It reads no table, over 64 tables, or a table with partitions.",
            "Run it less often. Read partitions by their names.",
        ),
        Unprepared::Text => (
            "Its text is very long, computes with a parameter, or has escapes, a hint or 'now'.",
            "Compute its values in the application, and pass a long list as one array.",
        ),
        Unprepared::Ties | Unprepared::Limit => (
            "Its order is not unique, so another plan could pick other rows.",
            "End its ORDER BY with the primary key of each table.",
        ),
        Unprepared::Extension => (
            "An index or a function of an extension could give other rows with a kept plan.",
            "Run it less often.",
        ),
        Unprepared::Failed => (
            "It has caused an error or a notice when prepared.",
            "Look for pgbalancer_ in the log of the server.",
        ),
        Unprepared::Varying => (
            "Its comments, settings or literals differ each time.",
            "Remove trace IDs from its comments, and send its values as parameters.",
        ),
        Unprepared::Protocol | Unprepared::Pipeline => (
            "It is sent together with other statements, or with a named portal.",
            "Turn on named prepared statements in the driver.",
        ),
    })
}

fn time_text(millis: f64) -> String {
    if millis < 1e3 { format!("{millis:.0} ms") } else { format!("{:.1} s", millis / 1e3) }
}

impl GainCandidate {
    /// Returns one line that identifies the statement. Its end tells more than a long list of columns.
    fn short_text(&self) -> String {
        let mut text: Vec<char> = self.text.chars().collect();
        if text.len() > 2 * SHOWN_TEXT {
            text.splice(SHOWN_TEXT..text.len() - SHOWN_TEXT, " … ".chars());
        }
        if text.is_empty() { format!("statement {}", self.fingerprint) } else { text.into_iter().collect() }
    }
}

/// The report for a terminal.
impl fmt::Display for GainReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Clients choose the names and texts, which must not control the terminal.
        let mut line = |text: &str| writeln!(out, "{}", text.replace(char::is_control, " "));
        line(&self.summary)?;
        if self.failed_attempts_ms >= 1.0 {
            line(&format!("Failed attempts to prepare took {}.", time_text(self.failed_attempts_ms)))?;
        }
        if let Some(warning) = &self.warning {
            line(&format!("Warning: {warning}"))?;
        }
        line(&format!("Statements:  {} of clients on the servers", self.client_statements))?;
        line(&format!(
            "Logins:      {} of clients, {} to servers for them",
            self.client_logins, self.server_logins
        ))?;
        line(&format!(
            "Connections: {} of clients, {} to the busiest server, at the peak",
            self.peak_clients, self.peak_connections
        ))?;
        if !self.own_work.is_empty() {
            line("Own work of pgbalancer     queries   logins")?;
        }
        for it in self.own_work.iter().filter(|it| it.queries > 0 || it.logins > 0) {
            line(&format!("  {:<20} {:>11} {:>8}", it.purpose.replace('_', " "), it.queries, it.logins))?;
        }
        if self.describe_from_memory_ms >= 1.0 {
            let time = time_text(self.describe_from_memory_ms);
            line(&format!(
                "describe_from_memory = on would have saved up to {time}, if all DDL passes through this pgbalancer."
            ))?;
        }
        if let Some(standbys) = &self.standbys {
            line("")?;
            line(&standbys.summary)?;
            if let Some(obstacle) = &standbys.obstacle {
                line(&obstacle.explanation)?;
                line(&obstacle.remedy)?;
            }
        }
        if !self.candidates.is_empty() {
            line("")?;
            line("These reads would gain most from preparation:")?;
        }
        for (number, it) in (1..).zip(&self.candidates) {
            line(&format!("{number}. {}", it.short_text()))?;
            line(&format!(
                "   {:.0} % of the time of all statements, {} calls by {}@{}",
                it.share * 100.0,
                it.calls,
                it.user,
                it.database
            ))?;
            line(&format!("   {}", it.explanation))?;
            line(&format!("   {}", it.remedy))?;
        }
        Ok(())
    }
}

#[test]
fn summary_has_only_counts_and_names_unknown_ones() {
    assert_eq!(summary(Some(9), 1, 0), "Saved 9 plans, 1 login and 0 round trips.");
    assert!(summary(None, 0, 0).contains("Plans are not counted"));
}

#[test]
fn read_that_was_slower_when_prepared_is_no_candidate() {
    assert_eq!(advice(Unprepared::Slower, &Config::default()), None);
}

#[test]
fn only_large_work_that_clients_cause_gives_a_warning() {
    let warn = |purpose: Purpose, count: u64, statements| {
        warning(|it| if it == purpose { count } else { 1 }, statements)
    };
    assert!(warn(Purpose::Catalog, 11_000, 700).unwrap().contains("is for the catalogs"));
    assert_eq!(warn(Purpose::Catalog, 11_000, 70_000), None);
    assert_eq!(warn(Purpose::Catalog, 200, 1), None);
    assert_eq!(warn(Purpose::HealthChecks, 11_000, 700), None);
}
