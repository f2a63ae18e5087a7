//! Estimates what pgbalancer has gained over direct connections since its start, and names the reads that could gain more.
//!
//! pgbalancer cannot see the CPU of a server. It sees the time from each request to its answer, and calls that server time.
//!
//! | Part | Estimate | Measured in |
//! |---|---|---|
//! | preparation | the typical time of the original text, minus the time of each prepared call | `routing/statement/saving.rs` |
//! | logins | client logins minus server logins, each at the time of the fastest server login | `proxy/pool/open.rs` |
//! | warm caches | once per session and statement: the time of its very first execution, minus the present time | `state/shm/gain.rs` |
//! | query cache | each hit at the median time of its statement | the statistics of statements |
//! | attempts | prepared forms that were given up, or were far slower | `proxy/session/balanced/attempt.rs`, read batches |
//! | checks | all logins and queries of pgbalancer itself | `auth/pgclient/cost.rs`, `Pool::count_own_query` |
//! | resets | `reset_query_list` | `proxy/pool/reset.rs` |
//!
//! For example, statements and logins took 58 s, and checks 2 s. Preparation has saved 30 s, logins 4 s and warm caches 8 s. So
//! direct connections would have needed 100 s instead of 60 s, and the gain is 40%.
//!
//! Waits for locks, disks and the network are in both totals, so they move the share towards zero. The gains of batches and of
//! statements that pgbalancer answers itself are left out, and so is the time of commands that are sent with a request of a client.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::IntoEnumIterator;

use super::{Context, StatementReport, statements};
use crate::routing::statement::preparation::LONG_READ;
use crate::state::config::Config;
use crate::state::shm::{GainTime, Purpose, Segment, SessionCount, Unprepared};

/// Number of reads that the report names.
const CANDIDATES: usize = 3;

/// Fewest unprepared calls of such a read. A rarer one would still be measured if it had no obstacle.
const MIN_CALLS: u64 = 10;

/// Characters of a statement that a terminal shows at its start, and at its end.
const SHOWN_TEXT: usize = 48;

/// Own work above which the report warns: its share of the work for clients, and its milliseconds.
const LARGE_SHARE: f64 = 0.25;
const LARGE_MS: f64 = 5000.0;

/// What this instance has gained over direct connections since its start. All times are estimates.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct GainReport {
    /// The result in one sentence.
    pub summary: String,
    /// `saved_ms` as a share of the time with direct connections; null without statements or their statistics.
    pub saved_share: Option<f64>,
    /// Sum of the parts; negative if pgbalancer has cost more than it has saved.
    pub saved_ms: f64,
    /// Time that the servers have taken for clients and for pgbalancer.
    pub server_ms: f64,
    /// Savings and costs.
    pub parts: Vec<GainPart>,
    /// The parts `checks` and `resets` by purpose.
    #[serde(default)]
    pub own_work: Vec<OwnWork>,
    /// Set if that work is large beside the work for clients; names its main cause and a remedy.
    #[serde(default)]
    pub warning: Option<String>,
    /// Waiting time that `describe_from_memory` could have saved; 0 while it is on.
    #[serde(default)]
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
}

/// A saving or a cost.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct GainPart {
    /// `preparation`, `logins`, `warm_caches`, `query_cache`, `attempts`, `checks` or `resets`.
    pub name: String,
    /// The same for people.
    pub title: String,
    /// Negative for a cost.
    pub saved_ms: f64,
}

/// Logins and queries of pgbalancer itself.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct OwnWork {
    /// `health_checks`, `replication_checks`, `catalog`, `passwords`, `login_checks`, `session_state`, `sequences`, `wal_positions`,
    /// `restoring`, `resets` or `other`.
    pub purpose: String,
    /// Logins to servers; `server_logins` does not include them.
    pub logins: u64,
    /// Queries.
    pub queries: u64,
    /// Time that the servers have taken for both.
    pub server_ms: f64,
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
    /// Calls with this obstacle.
    pub calls: u64,
    /// Their share of `server_ms`. Preparation saves only a part of it.
    pub share: f64,
    /// Name of the obstacle, as in `PGPOOL EXPLAIN ROUTE`.
    pub obstacle: String,
    /// The obstacle in one sentence.
    pub explanation: String,
    /// What to do.
    pub remedy: String,
}

/// Returns the gain of all workers. The request must be allowed to see the counters of all statements.
pub fn gain(context: &Context<'_>) -> GainReport {
    let segment = context.segment;
    let statements = statements(context);
    let totals = (0..segment.sizes().workers).flat_map(|worker| segment.traffic.session_totals(worker));
    let (client_logins, statement_micros) = totals.fold((0, 0), |(logins, micros), it| {
        (logins + it.now.get(SessionCount::Logins), micros + it.now.statement_micros())
    });
    let (server_logins, login_micros) = segment.gain.server_logins();
    let login_ms = login_micros as f64 / 1e3;
    let saved_logins = client_logins as f64 - server_logins as f64;
    // A session with a new server process finds no warm caches, however fast its statements happen to be.
    let reuse = saved_logins.max(0.0) / client_logins.max(1) as f64;
    let time = |kind| segment.gain.micros(kind) as f64 / 1e3;
    let sum = |value: fn(&StatementReport) -> f64| statements.iter().map(value).sum::<f64>();
    let own_work = own_work(segment);
    let own_ms: f64 = own_work.iter().map(|it| it.server_ms).sum();
    let resets_ms = cost_ms(segment, Purpose::Resets);
    let parts = [
        ("preparation", "Prepared reads", sum(|it| it.saved_ms) + time(GainTime::KeptDescriptions)),
        ("logins", "Logins", saved_logins * login_ms),
        ("warm_caches", "Warm server caches", reuse * time(GainTime::WarmCaches)),
        ("query_cache", "Query cache", sum(|it| it.cache_hits as f64 * it.p50_ms.unwrap_or_default())),
        ("attempts", "Failed attempts", -time(GainTime::Attempts)),
        ("checks", "Checks", resets_ms - own_ms),
        ("resets", "Resets", -resets_ms),
    ];
    let saved_ms: f64 = parts.iter().map(|part| part.2).sum();
    let other_ms = time(GainTime::OutsideCalls) + own_ms;
    let server_ms = statement_micros as f64 / 1e3 + server_logins as f64 * login_ms + other_ms;
    let is_measured = server_ms + saved_ms > 0.0 && sum(|it| it.total_ms) > 0.0;
    let direct_ms = is_measured.then_some(server_ms + saved_ms);
    let (peak_clients, peak_connections) = segment.connection_peaks();
    let saved_share = direct_ms.map(|direct| saved_ms / direct);
    GainReport {
        summary: match saved_share {
            None if segment.sizes().statements == 0 => {
                "The gain is unknown, because max_tracked_statements is 0.".to_owned()
            }
            None => "The gain is unknown: no statement has been measured yet.".to_owned(),
            Some(share) => summary(share, saved_ms),
        },
        saved_share,
        saved_ms,
        server_ms,
        parts: parts
            .map(|(name, title, saved_ms)| GainPart { name: name.into(), title: title.into(), saved_ms })
            .into(),
        own_work,
        warning: warning(|purpose| cost_ms(segment, purpose), server_ms - own_ms),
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
        candidates: candidates(statements, server_ms, context.config),
    }
}

/// Returns the work of the servers for pgbalancer itself, for each purpose.
pub fn own_work(segment: &Segment) -> Vec<OwnWork> {
    let report = |purpose: Purpose| {
        let cost = segment.gain.cost(purpose);
        OwnWork {
            purpose: <&str>::from(purpose).to_owned(),
            logins: cost.logins,
            queries: cost.queries,
            server_ms: cost_ms(segment, purpose),
        }
    };
    Purpose::iter().map(report).collect()
}

fn cost_ms(segment: &Segment, purpose: Purpose) -> f64 {
    segment.gain.cost(purpose).time.as_secs_f64() * 1e3
}

/// Returns [`GainReport::warning`]. `client_ms`: the server time for clients.
fn warning(cost_ms: impl Fn(Purpose) -> f64, client_ms: f64) -> Option<String> {
    let costs: Vec<_> = Purpose::iter().filter_map(|it| Some((cost_ms(it), cause_and_remedy(it)?))).collect();
    let total: f64 = costs.iter().map(|(millis, _)| millis).sum();
    if total < LARGE_MS.max(client_ms * LARGE_SHARE) {
        return None;
    }
    let (_, advice) = costs.iter().max_by(|a, b| a.0.total_cmp(&b.0))?;
    Some(format!(
        "the servers have taken {} for queries of pgbalancer, and {} for clients. The largest part is for {advice}",
        time_text(total),
        time_text(client_ms)
    ))
}

/// `None` for work that does not depend on the clients: beside an idle application, it is always large.
fn cause_and_remedy(purpose: Purpose) -> Option<&'static str> {
    Some(match purpose {
        Purpose::HealthChecks | Purpose::ReplicationChecks | Purpose::Other => return None,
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

fn summary(share: f64, saved_ms: f64) -> String {
    match (share * 100.0).round() {
        percent @ 1.0.. => format!("Saved about {percent} % of the server time."),
        0.0.. => "Used about as much server time as direct connections.".to_owned(),
        percent @ -100.0.. => format!("Used about {} % more server time than direct connections.", -percent),
        // Checks also run without clients, so the share has no limit on an idle system.
        _ => format!("Used about {} more server time than direct connections.", time_text(-saved_ms)),
    }
}

/// Returns the reads that could gain most, in the order of their shares.
fn candidates(mut statements: Vec<StatementReport>, server_ms: f64, config: &Config) -> Vec<GainCandidate> {
    // No read gets faster than the fastest one, so `SELECT 1` gains nothing. Medians ignore the waits for locks.
    let fastest =
        statements.iter().filter(|it| it.is_read).filter_map(|it| it.p50_ms).fold(f64::MAX, f64::min);
    let potential = |it: &StatementReport| {
        it.not_prepared
            .as_ref()
            .zip(it.p50_ms)
            .map_or(0.0, |(cause, median)| cause.calls as f64 * (median - fastest))
    };
    statements.sort_by(|a, b| potential(b).total_cmp(&potential(a)));
    let mut best: Vec<_> =
        statements.into_iter().filter_map(|it| candidate(it, server_ms, config)).take(CANDIDATES).collect();
    best.sort_by(|a, b| b.share.total_cmp(&a.share));
    best
}

fn candidate(statement: StatementReport, server_ms: f64, config: &Config) -> Option<GainCandidate> {
    let is_short = statement.p50_ms? < f64::from(LONG_READ) * 1e3;
    // An obstacle of less than a tenth of the calls is an exception, and its remedy would mislead.
    let cause =
        statement.not_prepared.filter(|it| is_short && it.calls >= MIN_CALLS.max(statement.calls / 10))?;
    let (explanation, remedy) = advice(Unprepared::iter().find(|it| it.to_string() == cause.name)?, config)?;
    Some(GainCandidate {
        fingerprint: statement.fingerprint?,
        database: statement.database,
        user: statement.user,
        text: statement.text,
        calls: cause.calls,
        share: statement.mean_ms? * cause.calls as f64 / server_ms.max(f64::MIN_POSITIVE),
        obstacle: cause.name,
        explanation: explanation.to_owned(),
        remedy: remedy.to_owned(),
    })
}

/// Returns an obstacle in the words of users, and its remedy. `None`: its removal would gain nothing.
fn advice(obstacle: Unprepared, config: &Config) -> Option<(&'static str, &'static str)> {
    Some(match obstacle {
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
    if millis.abs() < 1e3 { format!("{millis:.0} ms") } else { format!("{:.1} s", millis / 1e3) }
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
        for part in self.parts.iter().filter(|it| self.saved_share.is_some() && it.saved_ms.abs() >= 1.0) {
            let verb = if part.saved_ms < 0.0 { "cost" } else { "saved" };
            line(&format!("  {:<19} {verb:<5} {:>9}", part.title, time_text(part.saved_ms.abs())))?;
        }
        if !self.own_work.is_empty() {
            line(&format!(
                "{:<21} {:>15} {:>9} {:>7}",
                "Checks and resets", "server time", "queries", "logins"
            ))?;
        }
        for it in self.own_work.iter().filter(|it| it.queries + it.logins > 0) {
            let title = it.purpose.replace('_', " ");
            line(&format!(
                "  {title:<19} {:>15} {:>9} {:>7}",
                time_text(it.server_ms),
                it.queries,
                it.logins
            ))?;
        }
        if let Some(warning) = &self.warning {
            line(&format!("Warning: {warning}"))?;
        }
        let own_logins: u64 = self.own_work.iter().map(|it| it.logins).sum();
        line(&format!(
            "Logins:      {} of clients, {} to servers, and {own_logins} more for checks",
            self.client_logins, self.server_logins
        ))?;
        line(&format!(
            "Connections: {} of clients, {} to the busiest server, at the peak",
            self.peak_clients, self.peak_connections
        ))?;
        if self.describe_from_memory_ms >= 1.0 {
            let time = time_text(self.describe_from_memory_ms);
            line(&format!(
                "describe_from_memory = on would have saved up to {time}, if all DDL passes through this pgbalancer."
            ))?;
        }
        if !self.candidates.is_empty() {
            line("")?;
            line("These reads would gain most from preparation:")?;
        }
        for (number, it) in (1..).zip(&self.candidates) {
            line(&format!("{number}. {}", it.short_text()))?;
            line(&format!(
                "   {:.0} % of the server time, {} calls by {}@{}",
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
fn summary_tells_gains_from_losses() {
    for (share, start) in [
        (0.404, "Saved about 40 %"),
        (-0.004, "Used about as much"),
        (-0.07, "Used about 7 % more"),
        (-30.0, "Used about 2.5 s more"),
    ] {
        assert!(summary(share, -2500.0).starts_with(start), "{share}");
    }
}

#[test]
fn read_that_was_slower_when_prepared_is_no_candidate() {
    assert_eq!(advice(Unprepared::Slower, &Config::default()), None);
}

#[test]
fn only_large_work_that_clients_cause_gives_a_warning() {
    let warn = |purpose, millis, client_ms| warning(|it| if it == purpose { millis } else { 1.0 }, client_ms);
    assert!(warn(Purpose::Catalog, 11_000.0, 700.0).unwrap().contains("is for the catalogs"));
    assert_eq!(warn(Purpose::Catalog, 11_000.0, 70_000.0), None);
    assert_eq!(warn(Purpose::Catalog, 200.0, 1.0), None);
    assert_eq!(warn(Purpose::HealthChecks, 11_000.0, 700.0), None);
}
